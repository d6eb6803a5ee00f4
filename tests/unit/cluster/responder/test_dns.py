"""DNS names of peers: resolution, access control and rate limits."""

import dns.message
import pytest
from dns.edns import GenericOption
from dns.exception import FormError
from dns.rcode import NOERROR, NXDOMAIN
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.tables import SETTINGS, Network, control, enrolled, mapped, replies
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.protocol.dns import CONTACT_OPTION, MAX_ADDRESSES, MAX_BYTES, NONCE_BYTES, read_query
from wgmap_cluster.responder.dns import QUERY_COST
from wgmap_cluster.state.rows import Peer, Row, Tenant

A1 = enrolled("a1", "10.66.1.1/32", "fd66::1/128", "10.77.1.0/24")


class Server:
    """A server with these peers, none of them registered."""

    def __init__(self, *rows: Row) -> None:
        service = Network(*rows).service
        self.counters = service.counters
        self.consumer = service.consumer
        self.names = service.names

    def ask(self, name: str, kind: str = "A", who: str = "a1") -> tuple[int, list[str]]:
        query = dns.message.make_query(name, kind).to_wire()
        answer = self.names.answer(query, control(who), 0.0).response
        assert answer is not None
        assert len(answer) <= MAX_BYTES
        message = dns.message.from_wire(answer)
        assert dns.message.from_wire(query).is_response(message)
        return message.rcode(), [str(record) for found in message.answer for record in found]


def named(name: str, peer: Peer) -> Peer:
    return replace(peer, name=name)


@pytest.mark.parametrize(
    ("name", "kind", "found"),
    [
        ("a1.wgmap", "A", ["10.66.1.1"]),
        ("A1.WgMap", "AAAA", ["fd66::1"]),
        ("web.example.wgmap", "A", ["10.66.2.1"]),
        ("a1.wgmap", "MX", []),
        ("wgmap", "SOA", []),
        ("1.1.66.10.in-addr.arpa", "PTR", ["a1.wgmap."]),
        (f"1.{'0.' * 27}6.6.d.f.ip6.arpa", "PTR", ["a1.wgmap."]),
    ],
)
def test_a_name_resolves_to_the_enrolled_addresses_even_without_a_registration(
    name: str, kind: str, found: list[str]
) -> None:
    server = Server(A1, named("web.example", enrolled("a2", "10.66.2.1/32")))
    assert server.ask(name, kind) == (NOERROR, found)


@pytest.mark.parametrize("name", ["a9.wgmap", "a2.wgmap", "a3.wgmap", "9.1.77.10.in-addr.arpa"])
def test_peers_that_are_revoked_or_of_other_tenants_have_no_name(name: str) -> None:
    elsewhere = enrolled("a2", tenant=TenantId(7))
    revoked = enrolled("a3", revoked=True)
    assert Server(A1, elsewhere, revoked).ask(name) == (NXDOMAIN, [])


@pytest.mark.parametrize(
    "name", ["1.2.66.10.in-addr.arpa", r"1.1.10\.66.in-addr.arpa", "example.org"]
)
def test_every_well_formed_query_gets_a_response(name: str) -> None:
    """An agent repeats an unanswered query at all servers, and pays for each copy."""
    server = Server(A1, named("empty..label", enrolled("a2", "10.66.2.1/32")))
    assert server.ask(name, "PTR") == (NXDOMAIN, [])


def test_a_suspended_tenant_gets_no_names() -> None:
    query = dns.message.make_query("a1.wgmap", "A").to_wire()
    assert (
        Server(A1, Tenant(DEFAULT_TENANT, suspended=True))
        .names.answer(query, control("a1"), 0.0)
        .response
        is None
    )


def test_names_are_resolved_case_insensitively() -> None:
    first = named("Git", enrolled("a2", "10.66.2.1/32"))
    others = [named("git", enrolled("a3", tenant=TenantId(7)))]
    assert Server(A1, first, *others).ask("git.wgmap") == (NOERROR, ["10.66.2.1"])
    renamed = Network(A1, first)
    renamed.change(named("web", first))
    tables = renamed.service.consumer.tables
    assert (
        tables.peer_by_dns_name("git", DEFAULT_TENANT),
        tables.peer_by_dns_name("WEB", DEFAULT_TENANT),
    ) == (
        None,
        named("web", first),
    )


def test_an_answer_needs_no_tcp_however_many_addresses_there_are() -> None:
    many = enrolled("a2", *(f"fd66::{n:x}/128" for n in range(1, 64)))
    name = ".".join(["x" * 20] * 3)
    assert len(Server(A1, named(name, many)).ask(f"{name}.wgmap", "AAAA")[1]) == MAX_ADDRESSES


def test_a_removed_server_resolves_no_names() -> None:
    server = Server(A1)
    server.consumer.is_removed = True
    query = dns.message.make_query("a1.wgmap", "A").to_wire()
    assert server.names.answer(query, control("a1"), 0.0).response is None


def test_dns_queries_are_rate_limited_per_peer() -> None:
    server = Server(A1, enrolled("a2"))
    query = dns.message.make_query("a1.wgmap", "A").to_wire()
    assert SETTINGS.requests
    burst = SETTINGS.requests[1] // QUERY_COST
    answers = [server.names.admit(query, control("a1"), 0.0) for _ in range(2 * burst)]
    answered = sum(answers)
    assert answered == pytest.approx(burst, abs=1)
    assert server.ask("a1.wgmap", who="a2") == (NOERROR, ["10.66.1.1"])
    assert server.names.answer(query, control("a3"), 0.0).response is None, "it is no peer"
    assert server.counters["rejected.names_limited"] == len(answers) - answered
    assert server.counters["rejected.unknown_source"] == 1


@given(st.binary(max_size=80), st.booleans())
def test_arbitrary_bytes_as_a_dns_query_raise_no_exception(data: bytes, is_query: bool) -> None:
    head = dns.message.make_query("a1.wgmap", "A").to_wire()[:12] if is_query else b""
    Server(A1).names.answer(head + data, control("a1"), 0.0)


@given(st.binary(min_size=NONCE_BYTES, max_size=NONCE_BYTES))
def test_a_query_with_a_complete_contact_nonce_is_also_a_lookup(nonce: bytes) -> None:
    network = Network(A1, enrolled("a2", "10.66.2.1/32"), mapped("a2", "10.66.2.1/32"))
    names = network.service.names
    option = GenericOption(CONTACT_OPTION, nonce)
    query = dns.message.make_query("a2.wgmap", "A", options=[option]).to_wire()
    [reply] = replies(list(names.answer(query, control("a1"), network.now).actions))
    assert reply.nonce == int.from_bytes(nonce)
    assert names.answer(query[:-1], control("a1"), network.now) == (None, ())


def test_only_the_first_name_of_a_dns_query_is_parsed() -> None:
    """The rest of a query can be crafted to parse slowly; here it is not even valid."""
    server = Server(A1)
    query = dns.message.make_query("a1.wgmap", "A", use_edns=0).to_wire()
    answer = server.names.answer(query[:-3], control("a1"), 0.0).response
    assert answer is not None
    message = dns.message.from_wire(answer)
    assert (str(message.answer[0][0]), message.edns) == ("10.66.1.1", 0)
    with pytest.raises(FormError):
        read_query(query[:5] + b"\x02" + query[6:26] + query[12:])


def test_a_long_name_is_refused_and_padding_counts_against_the_rate_limit() -> None:
    server = Server(A1)
    long_name = b"\0\1\1\0\0\1" + bytes(6) + b"\1a" * 32_000 + b"\5wgmap\0\0\1\0\1"
    assert server.names.answer(long_name, control("a1"), 0.0).response is None
    assert server.counters["rejected.malformed"] == 1
    padded = dns.message.make_query("a1.wgmap", "A").to_wire().ljust(64_000, b"\0")
    answers = [server.names.admit(padded, control("a1"), 0.0) for _ in range(20)]
    assert 0 < sum(answers) < 20


def test_an_agent_refuses_a_long_query_by_its_length() -> None:
    longest = dns.message.make_query("a1.wgmap", "A").to_wire().ljust(MAX_BYTES, b"\0")
    assert read_query(longest).question
    with pytest.raises(FormError):
        read_query(longest + b"\0")


LABELS = [b"a1", b"A1", b"a1.wgmap", b"\xff", b"x" * 63, b"1", b"66", b"10", b"256", b"in-addr"]


@given(
    st.lists(st.sampled_from(LABELS), max_size=6),
    st.sampled_from([b"wgmap", b"arpa"]),
    st.sampled_from([1, 12, 28, 255]),
    st.integers(0, 8),
)
def test_a_dns_library_accepts_every_response_as_matching_its_query(
    labels: list[bytes], domain: bytes, kind: int, cut: int
) -> None:
    name = b"".join(bytes((len(label),)) + label for label in (*labels, domain, b""))
    whole = b"\0\7\1\0\0\1" + bytes(6) + name + kind.to_bytes(2) + b"\0\1"
    query = whole[: len(whole) - cut]
    answer = Server(A1).names.answer(query, control("a1"), 0.0).response
    if domain == b"wgmap":
        assert (answer is not None) == (not cut and len(name) <= 255)
    if answer is not None:
        assert dns.message.from_wire(query).is_response(dns.message.from_wire(answer))
