"""The hostile tenant attacks every route and every message that the code has.

If a test here fails for a new one, add its most expensive form to a table in
``chaos/wgmap_chaos/workloads/hostile_tenant``.
"""

import importlib
import json
import pkgutil
import re
from collections import Counter
from ipaddress import IPv6Address
from pathlib import Path
from typing import get_args

import pytest

from support.builders.admin_cluster import found
from wgmap import protocol
from wgmap.lisp import codec
from wgmap.protocol import devices, parts
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.run import scenario
from wgmap_chaos.workloads.hostile_tenant import estate, messages, requests
from wgmap_chaos.workloads.hostile_tenant.messages import Ends, Way
from wgmap_cluster.admin.api.route import Route, parse
from wgmap_cluster.state.rows import Role
from wgmap_cluster.supervisor.sockets import RAW_TYPES

SERVER = ServerEndpoint("ms1", ("192.0.2.1", 1), PrivateKey.generate().public, IPv6Address(1))
ENDS = Ends(estate.routers(1)[0], SERVER, ClusterKey(1, bytes(32)))


@pytest.fixture
async def routes(tmp_path: Path) -> dict[str, Route]:
    cluster = await found(tmp_path / "admin.sock")
    return {f"{route.method} {route.path}": route for route in cluster.api.routes()}


def sent_by(*ways: Way) -> list[bytes]:
    return [attack.build(ENDS) for attack in messages.ATTACKS if attack.way in ways]


async def test_the_hostile_tenant_has_an_attack_for_every_api_route(
    routes: dict[str, Route],
) -> None:
    assert {attack.route for attack in requests.ATTACKS} == set(routes)


async def test_a_route_that_is_open_to_tenants_has_an_attack_of_its_own(
    routes: dict[str, Route],
) -> None:
    for name, route in routes.items():
        is_open = route.is_for_tenants and route.role <= Role.OPERATE
        assert is_open == (name not in requests.CLOSED_ROUTES), name


def test_the_url_path_of_every_attack_matches_its_api_route() -> None:
    for attack in requests.ATTACKS:
        pattern = re.sub(r"\{.*?\}", "[^/]+", attack.route.split()[1])
        assert re.fullmatch(pattern, attack.target.partition("?")[0]), attack.name


async def test_the_request_body_of_every_attack_is_well_formed_and_reaches_its_handler(
    routes: dict[str, Route],
) -> None:
    """In a run, a malformed body would look like one that is refused after much work."""
    for attack in requests.ATTACKS:
        if attack.body:
            data = json.dumps(attack.body()).encode()
            assert len(data) <= routes[attack.route].max_body_bytes, attack.name
            parse(data, routes[attack.route].hints["body"])


def test_every_type_of_message_in_a_control_tunnel_is_attacked() -> None:
    types = {value for name, value in vars(codec).items() if name.startswith("TYPE_")}
    names = (module.name for module in pkgutil.iter_modules(protocol.__path__, "wgmap.protocol."))
    modules = map(importlib.import_module, names)
    extensions = {module.MESSAGE for module in modules if hasattr(module, "MESSAGE")}
    assert set(map(messages.kind_of, sent_by(Way.LISP, Way.INVITATION))) == types | extensions


def test_every_message_of_a_gateway_is_attacked() -> None:
    sent = [data for data in sent_by(Way.LISP) if data.startswith(devices.MESSAGE)]
    kinds = {type(devices.decode_to_server(data)) for data in sent}
    assert kinds == set(get_args(devices.ToServer))


def test_every_message_outside_the_tunnels_is_attacked() -> None:
    assert {data[0] for data in sent_by(Way.UNDERLAY)} == set(RAW_TYPES)


def test_a_volley_of_message_parts_completes_no_message_and_exceeds_the_senders_quota() -> None:
    [attack] = (attack for attack in messages.ATTACKS if attack.name == "stray part")
    counters = Counter[str]()
    reassembly = parts.Reassembly(counters)
    assert not any(reassembly.add(attack.build(ENDS), "host") for _ in range(attack.copies))
    assert set(counters) == {"parts_evicted"}


def test_all_attacks_have_distinct_names() -> None:
    names = [attack.name for attack in requests.ATTACKS]
    names += [attack.name for attack in messages.ATTACKS]
    assert len(set(names)) == len(names)


def test_the_release_scenario_requires_every_kind_of_attack_to_be_served() -> None:
    demanded = scenario.load("release").minimums["hostile tenant"]
    assert demanded == len(requests.ATTACKS) + len(messages.ATTACKS)


def test_an_attack_fills_in_every_parameter_of_its_url_path() -> None:
    attack = requests.RequestAttack("POST /v1/gateways/{gateway}/seats/{seat}", subject="1")
    assert attack.target == "/v1/gateways/1/seats/1"
