"""A member takes only those of its group's prefixes that its own file allows."""

from ipaddress import ip_network
from typing import Any

import pytest
from msgspec.structs import replace

from wgmap.addresses import prefix_to_bytes
from wgmap.config import check
from wgmap.protocol.assignments import Membership
from wgmap_agent.assignment.membership import Role, decide, still_accepted
from wgmap_agent.config import AgentConfig
from wgmap_agent.gateway.settings import make_settings
from wgmap_agent.gateway.table import outer_chains, prerouting_chains

LAN = "10.66.50.0/24"
POOL = "10.66.128.0/24"
RESOLVER = "10.66.128.1/32"
SERVICE = "10.66.9.9/32"
LOCAL = [ip_network(LAN), ip_network("10.66.7.1/32")]  # The address is a map server's.
SERVER = {
    "name": "ms1",
    "control_key": "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=",
    "endpoint": "10.66.7.1",
    "control_address": "fd77:676d:6170::1",
}


def configured(
    *, routes: tuple[str, ...] = (LAN,), is_gateway: bool = True, set_source: bool = True
) -> AgentConfig:
    agent = {"name": "gw1", "prefixes": ["10.66.0.2/32"], "overlay": ["10.66.0.0/16"]}
    values: dict[str, Any] = {"agent": {**agent, "routes": list(routes)}, "server": [SERVER]}
    if is_gateway:
        values["gateway"] = {"key_file": "/etc/wgmap/access.key", "set_source": set_source}
    return check(values, AgentConfig, "agent.toml")


def membership(*others: str, pool: str = POOL) -> Membership:
    prefixes = tuple(prefix_to_bytes(ip_network(text)) for text in (pool, *others))
    return Membership("access", prefixes, bytes((192, 0, 2, 100)), b"k" * 32, pools=prefixes[:1])


def test_a_member_accepts_offered_prefixes_and_drops_withdrawn_ones_without_a_server() -> None:
    group, refusals = decide(configured(), membership(RESOLVER, LAN, SERVICE), LOCAL)
    assert group is not None
    assert (len(group.prefixes), group.is_complete, refusals) == (4, True, [])
    assert still_accepted(configured(), group) == group
    reduced = still_accepted(configured(routes=(), is_gateway=False), group)
    assert reduced is not None
    assert reduced.prefixes == (ip_network(SERVICE),)
    assert (reduced.pools, reduced.is_complete) == ((), False)
    assert reduced.gateway_key == group.gateway_key  # enable-gateway compares a key with it.
    assert make_settings(Role(configured(), reduced)) is None
    assert make_settings(Role(configured(), group)) is not None


@pytest.mark.parametrize(
    ("prefix", "is_pool", "reason"),
    [
        ("10.66.51.0/24", False, "agent.routes"),
        ("8.8.8.8/32", False, "outside of agent.overlay"),
        ("10.66.50.7/32", False, f"overlaps {LAN}"),
        ("10.66.7.1/32", False, "overlaps 10.66.7.1/32"),
        ("10.66.48.0/20", True, f"overlaps {LAN}"),
        ("10.66.50.128/25", True, f"overlaps {LAN}"),
    ],
)
def test_a_member_refuses_a_group_prefix_that_its_configuration_does_not_allow(
    prefix: str, is_pool: bool, reason: str
) -> None:
    assigned = membership(SERVICE, pool=prefix) if is_pool else membership(SERVICE, prefix)
    group, (refusal,) = decide(configured(), assigned, LOCAL)
    assert group is not None
    assert reason in refusal
    assert ip_network(prefix) not in group.prefixes
    assert ip_network(SERVICE) in group.prefixes


def test_a_malformed_group_is_refused() -> None:
    group, (refusal,) = decide(configured(), Membership("access", (), b"abc"), LOCAL)
    assert group is None
    assert "invalid group" in refusal


@pytest.mark.parametrize("set_source", [True, False])
def test_a_gateway_rewrites_its_source_to_the_floating_address_only_with_set_source(
    set_source: bool,
) -> None:
    config = configured(set_source=set_source)
    group, _ = decide(config, membership(), LOCAL)
    settings = make_settings(Role(config, group, is_holder=True))
    assert settings is not None
    assert ("saddr set 192.0.2.100" in outer_chains(settings)) == set_source


def with_site(site: str) -> Membership:
    assigned = membership(site, RESOLVER)
    return replace(assigned, pools=assigned.prefixes[:2])


def test_the_gateway_has_no_resolver_in_a_site() -> None:
    group, _ = decide(configured(), with_site("10.66.60.0/24"), LOCAL)
    settings = make_settings(Role(configured(), group))
    assert settings is not None
    assert ip_network("10.66.60.0/24") in settings.pools
    assert [str(each.address) for each in settings.resolvers] == ["10.66.128.1"]
    assert "10.66.60.1" not in prerouting_chains(settings)


@pytest.mark.parametrize("site", [LAN, "10.66.50.0/25", "10.66.7.0/24", "10.66.70.0/25"])
def test_a_site_that_overlaps_a_members_link_map_server_or_local_network_is_refused(
    site: str,
) -> None:
    config = configured()
    named = {"local_networks": (ip_network("10.66.70.0/24"),)}
    config = config.model_copy(update={"underlay": config.underlay.model_copy(update=named)})
    group, [refusal] = decide(config, with_site(site), LOCAL)
    assert "which it uses without wgmap" in refusal
    assert group is not None
    assert group.pools == (ip_network(POOL),)


@pytest.mark.parametrize("addresses", [[RESOLVER], []], ids=["as a pool", "as a site"])
def test_a_pool_that_overlaps_a_members_local_network_is_refused(addresses: list[str]) -> None:
    config = configured()
    named = {"local_networks": (ip_network("10.66.128.128/25"),)}
    config = config.model_copy(update={"underlay": config.underlay.model_copy(update=named)})
    group, [refusal] = decide(config, membership(*addresses), LOCAL)
    assert "overlaps 10.66.128.128/25" in refusal
    assert group is not None
    assert group.prefixes == ()
