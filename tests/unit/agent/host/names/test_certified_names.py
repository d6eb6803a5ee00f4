"""A compromised map server's forged DNS answers are accepted only by an unsigned host."""

import socket
from collections.abc import AsyncIterator
from ipaddress import ip_address
from unittest.mock import MagicMock

import dns.message
import dns.rrset
import pytest
from dns.message import Message
from dns.rcode import SERVFAIL

from support.builders.proofs import OTHER_SIGNER, SERIAL, certify, renew, trust_of
from support.core_control import IDENTITY, LOW_KEY, Control
from wgmap.errors import UnavailableError
from wgmap.net import udp
from wgmap.protocol import parts
from wgmap.protocol.dns import DNS_PORT
from wgmap.protocol.trust import DNS_TYPE, RejectionReason
from wgmap_agent.core.control.name_queries import NameQueries
from wgmap_agent.core.schedule import NEVER, Timers
from wgmap_agent.gateway.runner import Runner
from wgmap_agent.host.names.certified import MAX_TTL_S
from wgmap_agent.host.names.dns import Asker, Forwarder

BOB = certify("Bob", "10.66.2.1", "fd66::2", "10.66.8.0/24")
MALLORY = certify("mallory", "10.66.3.1")
PHONE = Asker(LOW_KEY, ip_address("10.66.8.2"))


class Resolvers:
    """The forwarders of a signed and an unsigned host, and the server that answers both."""

    def __init__(self) -> None:
        self.trust = trust_of("alice", "10.66.1.1", floor=5)
        self.is_server_up = True
        self._timers = Timers()
        schedule = Control().schedule
        self._queries = NameQueries(self._timers, lambda: schedule)
        arguments = "corp", IDENTITY.overlay, IDENTITY.overlay, "control"
        self.unsigned = Forwarder(*arguments, queries=self._queries, flush=self._serve)
        self.signed = Forwarder(
            *arguments, queries=self._queries, flush=self._serve, trust=self.trust
        )

    def prepare(self, record: str, certificate: bytes) -> Message:
        """Have the server send a record, ``NAME TYPE VALUE...``, and return the query for it."""
        name, self._kind, *self._values = record.split()
        self._certificate = rf"\# {len(certificate)} {certificate.hex()}"
        return dns.message.make_query(name, self._kind)

    def _serve(self) -> None:
        for server, query in self._queries.take_datagrams() if self.is_server_up else ():
            response = dns.message.make_response(dns.message.from_wire(query))
            name = response.question[0].name
            response.answer = [dns.rrset.from_text(name, 9999, "IN", self._kind, *self._values)]
            response.authority = [
                dns.rrset.from_text(name, 0, "IN", f"TYPE{DNS_TYPE}", self._certificate)
            ]
            for part in parts.split(response.to_wire(max_size=65535)):
                self.signed._on_response(part, (str(server), DNS_PORT))
        while self._timers.deadline() != NEVER:
            self._timers.run_next(self._timers.deadline())


@pytest.fixture
async def hosts(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Resolvers]:
    monkeypatch.setattr(udp, "open_socket", lambda *_: socket.socket(type=socket.SOCK_DGRAM))
    made = Resolvers()
    yield made
    made.signed.close()
    made.unsigned.close()


@pytest.mark.parametrize(
    ("record", "certificate", "reason"),
    [
        ("bob.corp A 10.66.3.1", b"", RejectionReason.UNSIGNED),
        ("bob.corp A 10.66.3.1", MALLORY, RejectionReason.OTHER_NAME),
        ("bob.corp A 10.66.3.1", certify("bob.wgmap.", "10.66.3.1"), RejectionReason.OTHER_NAME),
        ("bob.corp A 10.66.2.1 10.66.3.1", BOB, RejectionReason.UNCERTIFIED_PREFIX),
        ("bob.corp A 10.66.8.2", BOB, RejectionReason.UNCERTIFIED_PREFIX),
        ("bob.corp AAAA fd66::3", BOB, RejectionReason.UNCERTIFIED_PREFIX),
        ("bob.corp A 10.66.3.1", certify("bob", "10.66.3.1", serial=4), RejectionReason.OLD),
        (
            "bob.corp A 10.66.3.1",
            certify("bob", "10.66.3.1", signer=OTHER_SIGNER),
            RejectionReason.OTHER_SIGNER,
        ),
        ("1.3.66.10.in-addr.arpa PTR bob.wgmap.", BOB, RejectionReason.UNCERTIFIED_PREFIX),
        ("1.3.66.10.in-addr.arpa PTR bob.wgmap.", MALLORY, RejectionReason.OTHER_NAME),
        ("1.3.66.10.in-addr.arpa PTR mallory.example.", MALLORY, RejectionReason.OTHER_NAME),
        ("_ipp._tcp.corp PTR mallory.wgmap.", MALLORY, RejectionReason.OTHER_NAME),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
async def test_a_forged_dns_answer_becomes_servfail_for_a_signed_host_and_its_devices(
    hosts: Resolvers, record: str, certificate: bytes, reason: RejectionReason
) -> None:
    query = hosts.prepare(record, certificate)
    for asker in (None, PHONE):
        assert (await hosts.unsigned.answer(query, asker)).answer
        reply = await hosts.signed.answer(query, asker)
        assert (reply.rcode(), reply.answer) == (SERVFAIL, [])
    assert hosts.signed.counters == {f"name_rejected_{reason}": 2}
    [note] = hosts.signed.notes()
    assert reason.explanation in note.what


@pytest.mark.parametrize(
    "record",
    ["BOB.corp A 10.66.2.1", "bob.corp AAAA fd66::2", "1.2.66.10.in-addr.arpa PTR bob.wgmap."],
)
async def test_a_certified_dns_answer_is_cached_until_the_certificate_floor_rises(
    hosts: Resolvers, record: str
) -> None:
    query = hosts.prepare(record, BOB)
    [answer] = (await hosts.signed.answer(query)).answer
    assert answer.ttl == MAX_TTL_S
    hosts.is_server_up = False
    assert (await hosts.signed.answer(query)).answer == [answer]
    renew(hosts.trust, floor=SERIAL + 1)
    assert (await hosts.signed.answer(query)).rcode() == SERVFAIL


@pytest.mark.parametrize("kind", ["CNAME", "DNAME", "NS", "TXT"])
async def test_dns_records_other_than_a_aaaa_and_ptr_are_not_passed_on(
    hosts: Resolvers, kind: str
) -> None:
    hosts.prepare(f"bob.corp {kind} thief.example.", BOB)
    for asked in (kind, "A", "ANY"):
        reply = await hosts.signed.answer(dns.message.make_query("bob.corp", asked))
        assert b"thief" not in reply.to_wire()


async def test_resolving_a_name_accepts_a_long_certificate_and_explains_a_rejection(
    hosts: Resolvers,
) -> None:
    hosts.prepare("bob.corp A 10.66.2.1", certify("bob", "10.66.2.1", fence="f" * 3000))
    assert await hosts.signed.address("bob") == ip_address("10.66.2.1")
    with pytest.raises(UnavailableError, match="for another name"):
        await hosts.signed.address("exit")


async def test_a_gateway_checks_names_with_the_certificate_of_its_host(hosts: Resolvers) -> None:
    runner = MagicMock()
    runner.settings.domain = "corp"
    runner._surroundings.trust = hosts.trust
    forwarder = Runner._make_forwarder(runner)
    forwarder.close()
    assert forwarder._trust is hosts.trust


async def test_a_cached_answer_that_a_tunnel_confirms_needs_no_server_but_a_valid_certificate(
    hosts: Resolvers, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = hosts.prepare("bob.corp A 10.66.3.1", MALLORY)
    monkeypatch.setattr(hosts._queries, "is_confirmed", lambda *_: True)
    for forwarder in (hosts.unsigned, hosts.signed):
        await forwarder.answer(query)
        monkeypatch.setattr(forwarder, "_flush", lambda: None)  # No response or timeout comes.
    assert (await hosts.unsigned.answer(query)).answer
    assert (await hosts.signed.answer(query)).rcode() == SERVFAIL


async def test_a_confirmed_answer_with_an_old_certificate_waits_for_the_servers(
    hosts: Resolvers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts._queries, "is_confirmed", lambda *_: True)
    old = certify("bob", "10.66.2.1", serial=4)
    await hosts.signed.answer(hosts.prepare("bob.corp A 10.66.2.1", old))
    assert (await hosts.signed.answer(hosts.prepare("bob.corp A 10.66.2.1", BOB))).answer
