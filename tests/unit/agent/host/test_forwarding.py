"""The IP versions that an exit forwards, and what it says about the others."""

from dataclasses import replace
from ipaddress import ip_address

import pytest

from support.core_control import IDENTITY
from wgmap.net import sysctl
from wgmap_agent.host import forwarding
from wgmap_agent.host.forwarding import Readiness
from wgmap_agent.host.reach import Reach

EXIT = replace(IDENTITY, prefixes=(), is_exit=True)
ADDRESSES = ip_address("192.0.2.1"), ip_address("2001:db8::1")
DUAL_STACK = Reach(internet=frozenset({4, 6}))
ONLY_IPV4 = Reach(internet=frozenset({4}))


@pytest.fixture(autouse=True)
def switched_off(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return the families, such as "ipv6", whose forwarding is off. A test adds to them."""
    families: set[str] = set()
    monkeypatch.setattr(sysctl, "read", lambda _, family, *__: str(int(family not in families)))
    return families


def test_a_dual_stack_exit_is_ready_without_problems_or_notes() -> None:
    assert forwarding.check(EXIT, "data", DUAL_STACK, ADDRESSES) == Readiness(
        [], frozenset({4, 6}), []
    )


def test_a_host_that_is_no_exit_needs_no_internet() -> None:
    host = replace(EXIT, is_exit=False)
    assert forwarding.check(host, "data", Reach(), ()) == Readiness([], frozenset(), [])


@pytest.mark.parametrize("lack", ["route", "address", "prefix"])
def test_an_exit_that_lacks_ipv6_is_ready_and_notes_the_cause(lack: str) -> None:
    identity = replace(EXIT, overlay=EXIT.overlay[:1]) if lack == "prefix" else EXIT
    reach = ONLY_IPV4 if lack == "route" else DUAL_STACK
    addresses = ADDRESSES[:1] if lack == "address" else ADDRESSES
    obstacles, versions, [note] = forwarding.check(identity, "data", reach, addresses)
    assert (obstacles, versions) == ([], frozenset({4}))
    assert note.what.startswith("this exit forwards no IPv6")
    assert lack in note.what


def test_an_exit_that_lacks_both_versions_has_a_problem_for_each() -> None:
    (ipv4, ipv6), versions, notes = forwarding.check(EXIT, "data", ONLY_IPV4, ADDRESSES[1:])
    assert (versions, notes) == (frozenset(), [])
    assert "no IPv4 address" in ipv4.what
    assert "no IPv6, because it has no route" in ipv6.what


def test_forwarding_that_is_off_is_a_problem_only_if_the_uplink_has_that_version(
    switched_off: set[str],
) -> None:
    switched_off.add("ipv6")
    [obstacle], versions, notes = forwarding.check(EXIT, "data", DUAL_STACK, ADDRESSES)
    assert "IPv6 forwarding is off" in obstacle.what
    assert (versions, notes) == (frozenset({4}), [])
    assert forwarding.check(EXIT, "data", ONLY_IPV4, ADDRESSES).obstacles == []
