"""A search follows the chain of keys to the signed list of servers, and accepts nothing else."""

import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.fakes.signer import Signer
from wgmap.addresses import Endpoint, HostPort
from wgmap.protocol import search
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.joining import InvitedServer
from wgmap.protocol.search import ForkError, Found, Search

SECRET = b"s" * 32
FIRST_KEY = ClusterKey.of(1, SECRET)
SERVERS = (InvitedServer(b"k" * 32, (HostPort("192.0.2.1", 51822),), 1),)
FORGED = (InvitedServer(b"x" * 32, (HostPort("192.0.2.66", 51822),), 1),)
MANY = tuple(
    InvitedServer(bytes([n]) * 32, (HostPort(f"{'a' * 60}.{'b' * 60}.n{n}", 51822),) * 4, n)
    for n in range(1, search.MAX_SERVERS + 1)
)
Answerer = Callable[[bytes], bytes | None]


def signer(servers: tuple[InvitedServer, ...], rotations: int, label: bytes = b"") -> Signer:
    result = Signer(1, SECRET, servers)
    result.rotate(rotations, label)
    return result


def run(*answerers: Answerer) -> Found | None:
    """Search at one endpoint for each answerer, and assert that no answer exceeds its query."""
    by_endpoint = {Endpoint.parse(f"192.0.2.{n}:1"): each for n, each in enumerate(answerers, 1)}
    running = Search(0.0, FIRST_KEY, by_endpoint, random.Random(1).randbytes)
    queries = running.queries()
    while queries:
        endpoint, query = queries.pop(0)
        if answer := by_endpoint[endpoint](query):
            assert len(answer) <= len(query) <= 1280 - 48
            queries += running.on_answer(0.0, answer)
    return running.result()


@pytest.mark.parametrize(("rotations", "servers"), [(0, SERVERS), (1, SERVERS), (40, MANY)])
def test_any_key_chain_and_server_list_arrive_in_answers_no_larger_than_the_queries(
    rotations: int, servers: tuple[InvitedServer, ...]
) -> None:
    cluster = signer(servers, rotations)
    assert run(lambda _: None, cluster.answer) == Found(cluster.key, servers)


def test_a_server_list_that_changes_between_two_pages_is_read_again() -> None:
    cluster = signer(MANY, 0)

    def answer_and_change(query: bytes) -> bytes | None:
        answer = cluster.answer(query)
        cluster.servers = MANY[::-1]
        return answer

    assert run(answer_and_change) == Found(FIRST_KEY, MANY[::-1])


def test_a_server_list_signed_with_a_replaced_cluster_key_is_ignored() -> None:
    cluster = signer(SERVERS, 2)
    removed = signer(FORGED, 1)
    assert run(removed.answer, cluster.answer) == Found(cluster.key, SERVERS)

    def only_links(data: bytes) -> bytes | None:
        return cluster.answer(data) if search.read_query(data, {1: FIRST_KEY}.get) else None

    assert run(removed.answer, only_links) is None


@pytest.mark.parametrize("length", [1, 2, 30])
def test_a_forged_key_chain_of_any_length_raises_fork_error(length: int) -> None:
    with pytest.raises(ForkError, match="both claim to be the cluster"):
        run(signer(FORGED, length, b"forged").answer, signer(SERVERS, 2).answer)


@pytest.mark.parametrize("rotations", [0, 1])
def test_a_server_list_cannot_be_forged_with_only_the_public_cluster_key(rotations: int) -> None:
    peer = signer(FORGED, 0)
    peer.secret = b"p" * 32
    peer.rotate(rotations)
    assert run(peer.answer) is None
    assert run(peer.answer, signer(SERVERS, 0).answer) == Found(FIRST_KEY, SERVERS)


def test_a_signed_list_cannot_be_replayed_to_another_query() -> None:
    old_query = search.Query(FIRST_KEY, bytes(search.NONCE_BYTES))
    page = old_query.unseal(search.ANSWER, search.answer_with_servers(old_query, SECRET, SERVERS))

    def replay(data: bytes) -> bytes:
        query = search.read_query(data, {1: FIRST_KEY}.get)
        assert query is not None
        assert page is not None
        return query.seal(search.ANSWER, page)

    assert run(replay) is None


def test_a_key_chain_beyond_the_length_limit_is_not_followed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "MAX_LINKS", 20)
    assert run(signer(FORGED, 40).answer) is None


@given(st.sampled_from((b"", b"\0", b"\1")), st.binary(max_size=300))
def test_an_answer_with_arbitrary_content_yields_no_result_and_no_crash(
    kind: bytes, content: bytes
) -> None:
    def garbage(data: bytes) -> bytes | None:
        query = search.read_query(data, {1: FIRST_KEY}.get)
        return query.seal(search.ANSWER, kind + content) if query else None

    assert run(garbage) is None


def test_a_cluster_key_round_trips_as_text_and_invalid_text_is_rejected() -> None:
    assert ClusterKey.parse(str(FIRST_KEY)) == FIRST_KEY
    for text in ("", str(FIRST_KEY)[2:], f"0{str(FIRST_KEY)[1:]}", str(FIRST_KEY)[:-2]):
        with pytest.raises(ValueError, match="not a cluster key"):
            ClusterKey.parse(text)
