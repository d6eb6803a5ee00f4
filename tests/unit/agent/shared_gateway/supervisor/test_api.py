"""The machine's polls of its list, and the cursors that they name."""

import json
from contextlib import nullcontext
from http import HTTPStatus
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from wgmap.cli.api_client import Client
from wgmap.errors import ConflictError, UnavailableError
from wgmap.protocol.shared_gateways import MACHINE_VERSION, VERSION_HEADER
from wgmap.wg.keys import PrivateKey
from wgmap_agent.shared_gateway.supervisor.api import Api

KEY = PrivateKey(bytes(range(32))).public
LIST = {"name": "edge", "address": "192.0.2.100", "key": str(KEY), "tenants": []}


def make_api() -> Api:
    config = Mock(servers=["https://192.0.2.1"], ca_file=None, token_file=Path("/dev/null"))
    return Api(config, KEY)


def test_each_poll_names_the_last_cursor_even_if_a_proxy_drops_the_etag() -> None:
    api = make_api()
    answers = [(LIST | {"cursor": "a"}, ""), (LIST | {"cursor": "b", "since": "a"}, ""), None, None]
    with patch.object(Client, "get_if_changed", side_effect=answers) as get:
        assert [api.new_list() is None for _ in answers] == [False, False, True, True]
    assert [call.args[1] for call in get.call_args_list] == ["", '"a"', '"b"', '"b"']


def test_the_changes_of_another_list_are_refused_and_the_whole_list_is_asked_for() -> None:
    api = make_api()
    answers = [(LIST | {"cursor": "a"}, ""), (LIST | {"cursor": "c", "since": "b"}, ""), None]
    with patch.object(Client, "get_if_changed", side_effect=answers) as get:
        api.new_list()
        with pytest.raises(UnavailableError, match="another list"):
            api.new_list()
        api.new_list()
    assert get.call_args.args[1] == ""


def test_a_poll_names_the_machines_version_and_a_refusal_has_the_servers_message() -> None:
    response = Mock(status=HTTPStatus.CONFLICT, getheader=lambda *_: None)
    response.read.return_value = json.dumps({"detail": "upgrade this machine"}).encode()
    with (
        patch("wgmap.cli.api_client._exchange", return_value=nullcontext(response)) as exchange,
        pytest.raises(ConflictError, match="upgrade this machine"),
    ):
        make_api().new_list()
    assert exchange.call_args.args[-1].headers[VERSION_HEADER] == str(MACHINE_VERSION)
