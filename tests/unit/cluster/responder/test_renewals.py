"""A check renews a registration only while its Map-Register would be an unchanged one."""

import ipaddress
from typing import Any, TypeAlias

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, enrol, key, prefix
from support.fakes.responder import map_register
from support.sim.registering import A1, OUTER, Registering, agent, with_proofs
from wgmap.addresses import Endpoint
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapNotify
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES
from wgmap.protocol import checks
from wgmap_cluster.responder.registrations import RENEW_INTERVAL_S
from wgmap_cluster.state.commands import Command, Expire, Renew, Revoke, SetPeer, SetTenant
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.registration import expires_at
from wgmap_cluster.stream.messages import Source

RLOC = str(OUTER)
ELSEWHERE = "192.0.2.12"
ENROLLED = ("10.66.1.0/24", "fd66::1/128")
REGISTERED = ("10.66.1.200/32", "fd66::1/128")
REGISTER = map_register(5, *REGISTERED, at=RLOC)
TTL_S = 3600.0
Step: TypeAlias = Command | bytes  # bytes are a Map-Register of a1


class Server(Registering):
    """A responder that has acknowledged REGISTER of the peer a1 with ``stamp``."""

    def __init__(self) -> None:
        super().__init__()
        self.require(enrol("a1", 1, *ENROLLED))
        self.stamp = self.register(self.proven(REGISTER)).records[0].stamp

    def proven(self, register: bytes) -> bytes:
        endpoints = (Endpoint(ipaddress.ip_address(at), 51820) for at in (RLOC, ELSEWHERE))
        return with_proofs(register, *map(self.prove, endpoints))

    def take(self, step: Step) -> None:
        if isinstance(step, bytes):
            self.send(self.proven(step))
        else:
            self.apply(step)


def renews(server: Registering, stamp: bytes, source: Source = A1) -> bool:
    check = checks.Check(1, bytes(SYNC_TOKEN_BYTES), (), registration=stamp)
    sent = server.send(checks.encode(check), source)
    return bool(sent) and checks.decode_answer(sent[0]).is_renewed


def setting(new_name: str = "a1", **values: Any) -> SetPeer:
    spec = replace(PeerSpec(tuple(map(prefix, ENROLLED))), **values)
    return SetPeer(PeerNumber(1), new_name, key(1), spec, ORIGIN)


CHANGES: dict[str, Step] = {
    "displaced by another peer": enrol("a2", 2, "10.66.1.128/25"),
    "allowed endpoints": setting(allowed_endpoints=(prefix("192.0.2.0/24"),)),
    "fewer prefixes": setting(prefixes=(prefix(ENROLLED[0]),)),
    "no early packets": SetTenant(DEFAULT_TENANT, ORIGIN, early_packets=False),
    "revoked": Revoke("a1", ORIGIN),
    "expired": Expire(1e6, (PeerNumber(1),)),
    "newer nonce": map_register(6, *REGISTERED, at=RLOC),
    "other endpoint": map_register(6, *REGISTERED, at=ELSEWHERE),
    "other key": map_register(6, *REGISTERED, at=RLOC, data=98),
    "other prefixes": map_register(6, *ENROLLED, at=RLOC),
    "withdrawn": map_register(6, *REGISTERED, ttl=0),
}
HARMLESS: dict[str, Step] = {
    "unrelated peer": enrol("a3", 3, "10.67.0.0/16"),
    "renamed": setting(new_name="b1"),
    "a little later": Expire(100.0),
    "renewed": Renew((PeerNumber(1),)),
    "repeated": REGISTER,
    "outdated": map_register(4, *ENROLLED, at=ELSEWHERE),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_check_does_not_renew_after_a_change_of_what_the_answer_depends_on(change: str) -> None:
    server = Server()
    assert renews(server, server.stamp)
    server.take(CHANGES[change])
    assert not renews(server, server.stamp)


@pytest.mark.parametrize("change", HARMLESS)
def test_a_check_renews_at_every_server_after_an_unrelated_change(change: str) -> None:
    server = Server()
    server.take(HARMLESS[change])
    assert renews(server, server.stamp)
    assert renews(Registering(server.driver), server.stamp)


def test_a_check_does_not_renew_an_endpoint_that_is_no_longer_allowed() -> None:
    server = Server()
    server.take(CHANGES["allowed endpoints"])
    stamp = server.register(map_register(6, *REGISTERED, at="192.0.2.77")).records[0].stamp
    assert renews(server, stamp)
    server.take(setting())
    assert not renews(server, stamp)


def test_a_check_does_not_renew_without_a_lease() -> None:
    server = Server()
    server.lease(0.0)
    assert not renews(server, server.stamp)
    assert not server.counted("registration.unchanged")


def test_a_stamp_renews_nothing_for_another_peer() -> None:
    server = Server()
    server.require(enrol("a2", 2, "10.66.2.0/24"))
    assert not renews(server, server.stamp, agent(2))
    server.register(map_register(5, "10.66.2.0/24", at=RLOC, data=2), agent(2))
    assert not renews(server, server.stamp, agent(2))


def test_the_answer_to_an_outdated_registration_has_no_stamp() -> None:
    server = Server()
    answer = server.register(server.proven(map_register(4, *REGISTERED, at=RLOC)))
    assert (answer.nonce, [record.stamp for record in answer.records]) == (5, [b"", b""])


def test_checks_alone_keep_a_registration_with_two_log_entries_in_each_ttl() -> None:
    server = Server()
    server.proposed.clear()
    start = server.driver.machine.state.cluster.clock
    for count in range(1, 37):
        server.require(Expire(start + count * TTL_S / 12))
        assert renews(server, server.stamp)
        server.tick(RENEW_INTERVAL_S)
    assert [each.command for each in server.proposed] == 6 * [Renew((PeerNumber(1),))]


def test_a_check_does_not_renew_a_registration_that_may_expire_before_the_log_has_that() -> None:
    server = Server()
    state = server.driver.machine.state
    server.require(Expire(expires_at(state.registrations[PeerNumber(1)]) - 1))
    assert state.mappings
    assert not renews(server, server.stamp)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(st.sampled_from([*CHANGES.values(), *HARMLESS.values(), setting()]), max_size=12))
def test_a_check_renews_only_if_the_map_register_would_get_its_former_answer(
    plan: list[Step],
) -> None:
    server = Server()
    register = REGISTER
    answer = server.register(register)
    for step in plan:
        server.take(step)
        if renews(server, answer.records[0].stamp):
            proposed = len(server.proposed)
            assert server.register(register) == answer
            assert len(server.proposed) == proposed
        # The agent continues with its latest registration that was acknowledged.
        latest = step if isinstance(step, bytes) else register
        for notify in map(decode, server.send(server.proven(latest))):
            if isinstance(notify, MapNotify) and notify.records and notify.records[0].stamp:
                register = latest
                answer = server.register(register)
