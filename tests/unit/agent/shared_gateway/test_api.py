"""The machine's polls of its list, at servers that know no cursors or that send wrong ones."""

from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap.wg.keys import PrivateKey
from wgmap_agent.shared_gateway.api import Api

KEY = PrivateKey(bytes(range(32))).public
LIST = {"name": "edge", "address": "192.0.2.100", "key": str(KEY), "tenants": []}


def make_api() -> Api:
    config = Mock(servers=["https://192.0.2.1"], ca_file=None, token_file=Path("token"))
    return Api(config, KEY)


def test_each_poll_names_the_last_answer_also_of_a_server_of_release_0_3() -> None:
    api = make_api()
    answers = [(LIST | {"cursor": "a"}, ""), (LIST, '"hash"'), None, None]
    with patch.object(Client, "get_if_changed", side_effect=answers) as get:
        assert [api.new_list() is None for _ in answers] == [False, False, True, True]
    assert [call.args[1] for call in get.call_args_list] == ["", '"a"', '"hash"', '"hash"']


def test_the_changes_of_another_list_are_refused_and_the_whole_list_is_asked_for() -> None:
    api = make_api()
    answers = [(LIST | {"cursor": "a"}, ""), (LIST | {"cursor": "c", "since": "b"}, ""), None]
    with patch.object(Client, "get_if_changed", side_effect=answers) as get:
        api.new_list()
        with pytest.raises(UnavailableError, match="another list"):
            api.new_list()
        api.new_list()
    assert get.call_args.args[1] == ""
