"""A host takes the settings that the servers assign, except those that reach into its networks."""

from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from wgmap.addresses import prefix_to_bytes
from wgmap.errors import ConfigError
from wgmap.identifiers import DEFAULT_TENANT, PeerId
from wgmap.protocol.assignments import Assignment, ReportAnswer, decode_report, encode
from wgmap_agent.assignment.acceptance import (
    ORDER_MEMORY_S,
    Decision,
    NewestAnswer,
    decide,
    make_report,
)
from wgmap_agent.config import Files

OVERLAY = "10.66.0.0/16"
ADDRESS = "10.66.0.2/32"
LAN = "192.168.1.0/24"
MAP_SERVER = "10.9.0.1/32"
AGENT = {
    "name": "web1",
    "tenant": "default",
    "instance_id": 0,
    "prefixes": [ADDRESS],
    "overlay": [OVERLAY],
}
SERVER = {
    "name": "ms1",
    "control_key": "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=",
    "endpoint": "10.9.0.1:51822",
    "control_address": "fd77:676d:6170::1",
}
IDENTITY = {"agent": AGENT, "control": {"prefix": "fd77:676d:6170::/64"}, "server": [SERVER]}


def assignment(prefixes: str = ADDRESS, overlay: str = OVERLAY) -> Assignment:
    own, routed = (
        tuple(prefix_to_bytes(ip_network(text)) for text in texts.split())
        for texts in (prefixes, overlay)
    )
    return Assignment(
        "web1", DEFAULT_TENANT, PeerId(1), suspended=False, prefixes=own, overlay=routed, domain=""
    )


def follow(assigned: Assignment, **own: Any) -> Decision:
    files = Files(Path("agent.toml"), {"agent": own}, IDENTITY)
    return decide(files, files.combine(), assigned, [ip_network(LAN), ip_network(MAP_SERVER)])


def prefixes_of(decision: Decision) -> str:
    return " ".join(map(str, decision.config.agent.prefixes))


def test_a_host_accepts_every_setting_of_a_valid_assignment() -> None:
    moved = replace(assignment("172.16.0.9/32", "172.16.0.0/16"), moved_from=(0,))
    decision = follow(
        replace(moved, name="cpe", tenant="acme", instance_id=7, domain="acme.example")
    )
    config = decision.config
    assert (config.agent.name, config.agent.tenant, config.agent.instance_id) == ("cpe", "acme", 7)
    assert (prefixes_of(decision), config.names.domain) == ("172.16.0.9/32", "acme.example")
    assert (decision.refusals, decision.overrides) == ([], [])
    assert decision.files.combine() == config
    assert follow(assignment()).files.identity == IDENTITY


@pytest.mark.parametrize("moved_from", [(), (5,)])
def test_a_host_refuses_another_tenant_that_has_only_enrolled_its_key(
    moved_from: tuple[int, ...],
) -> None:
    decision = follow(
        replace(assignment("10.66.0.3/32"), tenant="acme", instance_id=7, moved_from=moved_from)
    )
    assert decision.files.identity == IDENTITY
    assert decision.config.agent.instance_id == 0
    (refusal,) = decision.refusals
    assert "another tenant" in refusal


@pytest.mark.parametrize(
    "overlay", ["0.0.0.0/0", "0.0.0.0/1 128.0.0.0/1", "::/0", "8.8.8.0/24", "192.168.1.0/25"]
)
def test_an_overlay_that_would_capture_other_traffic_is_refused_with_the_whole_assignment(
    overlay: str,
) -> None:
    decision = follow(assignment("10.66.0.3/32", f"{OVERLAY} {overlay}"))
    assert decision.files.identity == IDENTITY
    (refusal,) = decision.refusals
    assert overlay.split(maxsplit=1)[0] in refusal


@pytest.mark.parametrize("prefix", [LAN, "192.168.1.1/32", MAP_SERVER])
def test_a_refused_prefix_leaves_the_others_in_use(prefix: str) -> None:
    decision = follow(assignment(f"10.66.0.3/32 {prefix}", "10.0.0.0/8"))
    assert prefixes_of(decision) == "10.66.0.3/32"
    (refusal,) = decision.refusals
    assert prefix in refusal


@pytest.mark.parametrize("consent", [{"routes": ["192.168.0.0/23"]}, {"managed_routes": True}])
def test_a_host_accepts_an_assigned_lan_that_its_configuration_offers(
    consent: dict[str, Any],
) -> None:
    decision = follow(assignment(f"{ADDRESS} {LAN}", f"{OVERLAY} {LAN}"), **consent)
    assert (prefixes_of(decision), decision.refusals) == (f"{ADDRESS} {LAN}", [])


def test_an_overlay_over_a_connected_network_is_refused_unless_local_networks_names_it() -> None:
    wider = assignment(ADDRESS, f"{OVERLAY} 192.168.0.0/16")
    (refusal,) = follow(wider).refusals
    assert f"would hide the local network {LAN}; name it in underlay.local_networks" in refusal
    files = Files(Path("agent.toml"), {"underlay": {"local_networks": [LAN]}}, IDENTITY)
    assert decide(files, files.combine(), wider, [ip_network(LAN)]).refusals == []


def test_a_routed_network_from_an_invitation_is_used_only_if_the_host_offers_it() -> None:
    identity = {**IDENTITY, "agent": {**AGENT, "prefixes": [ADDRESS, "10.66.50.0/24"]}}
    assert Files(Path(), {}, identity).combine().agent.prefixes == (ip_network(ADDRESS),)
    identity = {**IDENTITY, "agent": {**AGENT, "prefixes": ["10.66.50.0/24"]}}
    with pytest.raises(ConfigError, match=r"join --route 10\.66\.50\.0/24"):
        Files(Path(), {}, identity).combine()


def test_a_locally_configured_overlay_and_domain_override_the_assignment_and_are_reported() -> None:
    own = {"agent": {"overlay": [OVERLAY]}, "names": {"domain": "mine"}}
    files = Files(Path("agent.toml"), own, IDENTITY)
    assert decide(files, files.combine(), replace(assignment(), domain="mine"), []).overrides == []
    assigned = replace(assignment("10.66.0.3/32 10.1.0.1/32", "10.0.0.0/8"), domain="theirs")
    decision = decide(files, files.combine(), assigned, [])
    config = decision.config
    assert (config.agent.overlay, config.names.domain) == ((ip_network(OVERLAY),), "mine")
    assert prefixes_of(decision) == "10.66.0.3/32"
    assert decision.refusals == ["10.1.0.1/32 is outside of agent.overlay in agent.toml"]
    assert decision.overrides == [
        "agent.toml sets agent.overlay to another value",
        "agent.toml sets names.domain to another value",
    ]


def test_a_host_is_an_exit_only_with_its_consent() -> None:
    assigned = replace(assignment(), is_exit=True)
    assert follow(assigned).refusals == ["it does not offer to be an exit (agent.offer_exit)"]
    assert follow(assigned, offer_exit=True).refusals == []


def test_the_override_of_a_servers_endpoint_outlasts_a_new_identity() -> None:
    forwarded = "198.51.100.1:4000"
    files = Files(Path("agent.toml"), {"server": [SERVER | {"endpoint": forwarded}]}, IDENTITY)
    decision = decide(files, files.combine(), assignment("10.66.0.3/32"), [])
    assert prefixes_of(decision) == "10.66.0.3/32"
    assert [str(server.endpoint) for server in decision.config.server] == [forwarded]
    assert decision.files.identity["server"] == [SERVER]


def test_a_report_with_a_long_non_ascii_refusal_is_still_decodable() -> None:
    report = make_report(follow(assignment()).config, bytes(16), ["ü\n" * 400])
    assert decode_report(encode(report)) == report


def test_an_older_assignment_is_accepted_only_from_a_restored_cluster_or_after_a_timeout() -> None:
    newest = NewestAnswer()
    answer = ReportAnswer(0, b"lost", 100, assignment(), is_recorded=False)
    assert newest.accept(0.0, answer)
    assert not newest.accept(1.0, replace(answer, index=99))
    assert newest.accept(2.0, replace(answer, cluster=b"restored", index=5))
    assert newest.accept(2.0 + ORDER_MEMORY_S, replace(answer, cluster=b"restored", index=4))
