"""A cached registration gets the same answer as a parsed registration, after any history."""

import ipaddress
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, key, prefix
from support.fakes.responder import map_register
from support.sim.registering import OUTER, Registering, agent, with_proofs
from wgmap.addresses import Endpoint
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap_cluster.responder import registrations
from wgmap_cluster.responder.registrations import RenewalCache
from wgmap_cluster.state.commands import Command, Expire, Renew, Revoke, SetPeer, SetTenant
from wgmap_cluster.state.peer_spec import PeerSpec

RLOC = str(OUTER)
ELSEWHERE = "192.0.2.12"
ENROLLED = ("10.66.1.0/24", "fd66::1/128")


class Forgetful(RenewalCache):
    """A cache that never hits, so every registration is parsed."""

    def get(self, *_: Any) -> None:
        return None


class Pair:
    """Two responders on one log: one caches registrations, and the other parses them all."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.driver.done(enrol("a1", 1, *ENROLLED))
        self.at = Endpoint(OUTER, 51820)  # where the peer receives
        self.both = Registering(self.driver), Registering(self.driver)
        self.both[1].service._registrations._renewal_cache = Forgetful()

    def do(self, step: Command | bytes | bool | str) -> None:
        for network in self.both:
            if isinstance(step, bool):
                network.lease(1e6 if step else 0.0)
        if isinstance(step, str):
            self.at = Endpoint(ipaddress.ip_address(step), 51820)
        elif isinstance(step, bytes):  # as by another server
            self.both[1].send(with_proofs(step, self.both[1].prove(self.at)))
        elif not isinstance(step, bool):
            self.driver.apply(step)
        for network in self.both:
            network.follow()

    def same(self, register: bytes) -> None:
        """Send a registration to both until it is cached; only the first copy may be committed."""
        self.both[0].send(with_proofs(register, self.both[0].prove(self.at)))
        self.both[0].send(register)
        self.both[1].follow()
        before = [dict(network.service.counters) for network in self.both]
        for _ in range(3):
            answers = [network.send(register) for network in self.both]
            assert answers[0] == answers[1], before
        grown = [
            {name: count - old.get(name, 0) for name, count in network.service.counters.items()}
            for network, old in zip(self.both, before, strict=True)
        ]
        changed = [{name: by for name, by in growth.items() if by} for growth in grown]
        assert changed[0] == changed[1]


def setting(new_name: str = "a1", **values: Any) -> SetPeer:
    spec = replace(PeerSpec(tuple(map(prefix, ENROLLED))), **values)
    return SetPeer(PeerNumber(1), new_name, key(1), spec, ORIGIN)


COMMANDS: list[Command] = [
    enrol("a2", 2, "10.66.1.128/25"),  # displaces a1's mappings inside it
    enrol("a3", 3, "10.67.0.0/16"),
    setting(allowed_endpoints=(prefix("192.0.2.0/24"),)),
    setting(allowed_endpoints=()),
    setting(prefixes=(prefix(ENROLLED[0]),)),
    setting(prefixes=tuple(map(prefix, ENROLLED))),
    setting(new_name="b1"),
    SetTenant(DEFAULT_TENANT, ORIGIN, early_packets=False),
    Revoke("a1", ORIGIN),
    Expire(100.0),
    Renew((PeerNumber(1),)),
    Expire(1e6, (PeerNumber(1),)),
]
REGISTERS = [
    map_register(nonce, *where, at=at, ttl=ttl)
    for nonce in (5, 6)
    for where in (ENROLLED, ("10.66.1.200/32",))
    for at in (RLOC, ELSEWHERE)
    for ttl in (60, 0)
]
steps = st.one_of(
    st.sampled_from(COMMANDS),
    st.sampled_from(REGISTERS),
    st.sampled_from([True, False]),  # the lease
    st.sampled_from([RLOC, ELSEWHERE]),  # where the peer receives
)


# A newer registration with the same content arrived through another server.
@pytest.mark.slow
@example([REGISTERS[0], REGISTERS[8]])
# The operator withdraws the permission, and the peer moves.
@example([COMMANDS[2], ELSEWHERE, COMMANDS[3]])
# The virtual network is configured to have no early packets.
@example([True, SetTenant(DEFAULT_TENANT, ORIGIN, early_packets=False)])
@settings(max_examples=150, deadline=None)
@given(st.lists(steps, max_size=12))
def test_cached_and_parsed_registrations_give_the_same_answers_and_counters(
    plan: list[Command | bytes | bool | str],
) -> None:
    pair = Pair()
    pair.both[0].send(with_proofs(REGISTERS[0], pair.both[0].prove()))
    for step in [*plan, True]:
        pair.do(step)
        pair.same(REGISTERS[0])
    for register in (planned for planned in plan if isinstance(planned, bytes)):
        pair.same(register)


def test_the_registration_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registrations, "CACHE_ENTRY_BYTES", registrations.MAX_CACHED_BYTES // 2)
    server = Registering()
    for number in range(1, 5):
        eid = f"10.66.{number}.0/24"
        server.apply(enrol(f"a{number}", number, eid))
        for count in range(3):
            register = map_register(1, eid, at=RLOC, data=number)
            assert server.send(register, agent(number))
            known = len(server.service._registrations._renewal_cache)
            assert known == min(number - (count == 0), 2), "the first one was new"
