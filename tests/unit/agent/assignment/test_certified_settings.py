"""A signed host accepts only the settings in its certificate. An unsigned one accepts any."""

from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest

from support.builders.proofs import OTHER_SIGNER, SERIAL
from support.builders.signed_host import ADDRESS, OVERLAY, AssignedHost, identity, own_trust, packed
from wgmap.errors import ConfigError
from wgmap.protocol.assignments import Membership
from wgmap_agent.assignment.assignments import SIGNED_FIX, UNSIGNED, Assignments
from wgmap_agent.assignment.membership import still_accepted
from wgmap_agent.config import Files
from wgmap_agent.core.problems import Problems

POOL = "10.66.8.0/24"
WIDER = packed(*OVERLAY, "10.77.0.0/16")
LIES: dict[str, dict[str, Any]] = {
    "the overlay lacks 10.66.0.0/16": {"overlay": packed("10.66.0.0/24", "fd66::/64")},
    "does not have 10.66.0.3/32": {"prefixes": packed(ADDRESS, "10.66.0.3")},
    "does not have 10.66.2.0/24": {"prefixes": packed(ADDRESS, "10.66.2.0/24")},
    "the name web1, not db": {"name": "db"},
    "the domain wgmap, not other": {"domain": "other"},
    "overlaps the overlay": {"overlay": packed(*OVERLAY, "fd77::/16")},
    "only by joining again": {"instance_id": 7, "moved_from": (0,)},
}


def newer(**fields: Any) -> bytes:
    return own_trust(serial=SERIAL + 1, **fields).credentials.certificate


@pytest.mark.parametrize("reason", LIES)
def test_an_uncertified_assignment_is_refused_and_reported_until_a_valid_one_arrives(
    reason: str,
) -> None:
    assert AssignedHost(None).assign(**LIES[reason]).identity is not None
    host = AssignedHost(own_trust())
    assert host.assign(**LIES[reason]).identity is None
    assert host.assignments.config == host.files.combine()
    [problem] = host.problems.all(0.0)
    assert reason in problem.what
    assert problem.fix == SIGNED_FIX
    assert reason in host.assignments.report.refusal
    host.assign()
    assert not host.problems.all(0.0)


@pytest.mark.parametrize("network", ["10.66.2.0/24", POOL, "10.66.8.0/25"])
def test_a_signed_member_refuses_a_group_network_that_is_not_certified_as_routed(
    network: str,
) -> None:
    trust = own_trust(group_prefixes=packed(POOL), pools=packed(POOL))
    unsigned = AssignedHost(None)
    signed = AssignedHost(trust)
    for host, expected in ((unsigned, (ip_network(network),)), (signed, ())):
        host.assign(group=Membership("gw", packed(network)))
        assert host.group is not None
        assert host.group.prefixes == expected
    saved = still_accepted(signed.assignments.config, unsigned.group, trust.own.certificate)
    assert saved == signed.group
    signed.assign(group=Membership("gw", packed(POOL), pools=packed(POOL)))
    assert not signed.problems.all(0.0)


@pytest.mark.parametrize(
    ("pool", "site"), [(POOL, "10.66.60.0/24"), ("fd66::8:0/112", "fd66::60:0/112")]
)
def test_a_member_takes_the_certified_address_in_a_pool_and_none_in_a_site(
    pool: str, site: str
) -> None:
    resolver, router = (str(ip_network(each)[1]) for each in (pool, site))
    pools = packed(pool, site)
    host = AssignedHost(own_trust(group_prefixes=pools + packed(resolver), pools=pools))
    host.assign(group=Membership("gw", pools + packed(resolver, router), pools=pools))
    assert host.group is not None
    assert host.group.prefixes == tuple(map(ip_network, (pool, site, resolver)))
    assert host.group.sites == (ip_network(site),)
    assert f"does not have {router}/" in host.assignments.report.refusal


def test_a_site_that_overlaps_a_local_network_is_refused_despite_a_forged_gateway_address() -> None:
    pools = packed("10.66.60.0/24")
    host = AssignedHost(own_trust(group_prefixes=pools, pools=pools))
    forged = Membership("gw", pools + packed("10.66.60.1"), pools=pools)
    host.assign(ip_network("10.0.0.0/8"), group=forged)  # A pool may overlap this link.
    assert host.group is not None
    assert host.group.pools == ()
    assert "overlaps 10.0.0.0/8" in host.assignments.report.refusal


def test_only_a_newer_certificate_of_the_same_signer_brings_new_settings() -> None:
    host = AssignedHost(own_trust())
    assert not host.assign(domain="a", certificate=newer(domain="a", signer=OTHER_SIGNER)).identity
    outcome = host.assign(domain="a", certificate=newer(domain="a"))
    assert outcome.credentials is not None
    assert outcome.credentials.certificate == newer(domain="a")
    assert not host.assign(certificate=own_trust().credentials.certificate).credentials
    assert host.assignments.config.names.domain == "a"
    assert host.assignments.config.agent.signed
    host.core.on_certificate.assert_called_once()


def test_a_network_from_dhcp_does_not_keep_a_signed_host_from_a_wider_certified_overlay() -> None:
    lease = ip_network("10.77.1.0/24")
    for trust in (None, own_trust()):
        host = AssignedHost(trust)
        host.assign(lease, overlay=WIDER, certificate=newer(overlay=WIDER))
        assert (ip_network("10.77.0.0/16") in host.assignments.config.agent.overlay) == bool(trust)


def test_the_overlay_of_a_new_certificate_applies_even_with_the_previous_assignment() -> None:
    host = AssignedHost(own_trust())
    host.assign(certificate=newer(overlay=WIDER))
    assert ip_network("10.77.0.0/16") in host.assignments.config.agent.overlay


def test_the_certificate_overrides_a_stored_identity_that_contradicts_it() -> None:
    host = AssignedHost(own_trust(), name="db", prefixes=["10.66.0.3/32"], overlay=["10.66.0.0/24"])
    assert host.assignments.config == AssignedHost(own_trust()).assignments.config


def test_a_stored_identity_that_the_certificate_cannot_repair_stops_the_agent() -> None:
    lie = {"control": {"prefix": "fd66::/64"}}
    Assignments(Files(Path(), {}, identity()), Problems(), own_trust())
    with pytest.raises(ConfigError, match="overlaps the overlay; it must join again"):
        Assignments(Files(Path(), {}, identity() | lie), Problems(), own_trust())


def test_a_host_that_has_joined_without_its_certificate_is_not_healthy() -> None:
    host = AssignedHost(None)
    host.assign(certificate=newer())
    assert [problem.what for problem in host.problems.all(0.0)] == [UNSIGNED]
