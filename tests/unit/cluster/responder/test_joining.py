"""The responder answers hosts that join: the log decides, and each change costs one entry."""

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from support.builders.state_machine import prefix
from support.builders.tables import SETTINGS, Network, enrolled, key, packed, server, told
from wgmap.config import parse
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER
from wgmap.protocol.joining import MESSAGE, JoinAnswer, Request, Status, decode, encode
from wgmap_agent.config import IdentityFile
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.joining import MAX_IN_FLIGHT, sanitize_host_name
from wgmap_cluster.state import invitations
from wgmap_cluster.state.commands import Join, Reason
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Cluster, Invitation
from wgmap_cluster.stream.messages import Lease, Propose, ProposeResult, Removed

AT = "fd77:676d:6170::abc"
ROW = Invitation(
    "i1",
    "{host}",
    DEFAULT_TENANT,
    PeerSpec(),
    (key("tunnel"),),
    (packed(AT),),
    3600.0,
    1,
    replaces=NO_PEER,
)


def network() -> Network:
    return Network(server("ms1"), ROW)


def ask(
    made: Network, name: str = "web1.example.org", host: str = "k", at: str = AT
) -> list[Action]:
    data = encode(Request(key(host), name))
    if not made.service.admit(data, (at, 40000), made.now):
        return []
    return list(made.service.serve(data, (at, 40000), made.now))


def answer(actions: list[Action]) -> JoinAnswer:
    (action,) = actions
    assert isinstance(action, Send)
    assert action.destination == (AT, 40000)
    return decode(action.datagram, JoinAnswer)


def committed(made: Network, proposed: Propose) -> list[Action]:
    """Commit a command, as the replica and the state machine do."""
    assert isinstance(proposed.command, Join)
    made.change(*invitations.join(made.service.consumer.tables, proposed.command).rows)
    return made.service.on_replica_message(ProposeResult(proposed.number, applied=True), made.now)


def test_a_joining_host_gets_its_identity_after_the_commit() -> None:
    made = network()
    (proposed,) = told(ask(made))
    assert isinstance(proposed, Propose)
    assert ask(made) == [], "it is being committed: nothing is proposed twice"
    joined = answer(committed(made, proposed))
    assert joined.status is Status.JOINED
    identity = parse(joined.text, IdentityFile, "answer")
    assert identity.agent.name == "web1"
    assert [str(prefix) for prefix in identity.agent.prefixes] == ["10.66.0.1/32", "fd66::1/128"]
    assert answer(ask(made)) == joined, "asked again: the same, without the log"


def test_a_join_with_a_used_invitation_is_refused_without_a_log_entry() -> None:
    made = network()
    made.change(replace(ROW, joined=1, last="db"))
    refused = answer(ask(made))
    assert refused == JoinAnswer(Status.REFUSED, "the invitation has been used: db joined with it")


def test_without_a_quorum_a_joining_host_is_told_to_retry() -> None:
    made = network()
    (proposed,) = told(ask(made))
    assert isinstance(proposed, Propose)
    ended = made.service.on_replica_message(ProposeResult(proposed.number, applied=False), made.now)
    assert answer(ended).status is Status.UNAVAILABLE
    assert told(ask(made)), "and is proposed again then"


def test_an_invitations_tunnel_serves_only_join_requests() -> None:
    made = network()
    made.change(enrolled("a1"))
    assert not ask(made, at="fd77:676d:6170::def")
    lookup = b"\x10" + bytes(40)
    assert made.service.admit(lookup, (AT, 4342), made.now)
    assert not list(made.service.serve(lookup, (AT, 4342), made.now))
    assert made.service.counters["rejected.malformed"] == 1
    flood = [made.service.admit(MESSAGE, (AT, 1), made.now) for _ in range(99)]
    assert sum(flood) < SETTINGS.joins[1]


@pytest.mark.parametrize(
    "fields",
    [
        [bytes(32), "web1"],
        [bytes(32), key("mesh"), [("192.0.2.9", 51821)], 51822],
        [key("control"), bytes(32), [("192.0.2.9", 51821)], 51822],
    ],
    ids=["host", "server", "mesh"],
)
def test_a_join_with_an_all_zero_key_is_refused(fields: list[object]) -> None:
    made = Network(server("ms1"), replace(ROW, name="new", for_server=len(fields) > 2))
    data = MESSAGE + msgpack.encode(fields)
    assert not list(made.service.serve(data, (AT, 40000), made.now))
    assert made.service.counters["rejected.malformed"] == 1


@pytest.mark.parametrize(
    ("confirmed", "reads", "may_join"),
    [(0, [], False), (0, [2], True), (3, [2], False), (3, [3], True)],
)
def test_a_server_joins_only_if_it_reads_the_clusters_format(confirmed, reads, may_join) -> None:
    made = Network(server("ms1"), replace(ROW, name="new", for_server=True))
    made.change(Cluster(bytes(16), prefix("fd77:676d:6170::/64"), format_version=confirmed))
    fields = [key("control"), key("mesh"), [("192.0.2.9", 51821)], 51822, *reads]
    [action] = made.service.serve(MESSAGE + msgpack.encode(fields), (AT, 40000), made.now)
    if may_join:
        assert isinstance(action, Propose)
    else:
        assert isinstance(action, Send)
        assert "upgrade wgmap on this machine" in decode(action.datagram, JoinAnswer).text


def test_a_long_request_is_refused_by_its_length() -> None:
    made = network()
    for padding, proposals in ((1000, 0), (100, 1)):  # a field of a later release is skipped
        data = MESSAGE + msgpack.encode([key("k"), "web1", [0] * padding])
        assert len(list(made.service.serve(data, (AT, 40000), made.now))) == proposals


def test_one_invitation_cannot_block_the_joins_of_another() -> None:
    made = network()
    elsewhere = "fd77:676d:6170::def"
    made.change(replace(ROW, id="i2", keys=(key("other"),), addresses=(packed(elsewhere),)))
    for number in range(MAX_IN_FLIGHT):
        data = encode(Request(key(f"k{number}"), "web"))
        list(made.service.serve(data, (AT, 40000), made.now))
    assert told(ask(made, at=elsewhere))


def test_host_names_are_sanitized_into_valid_peer_names() -> None:
    given = "Web1.example.org", "Größe_7", "--", "x" * 80
    assert [*map(sanitize_host_name, given)] == ["web1", "gr-e-7", "host", "x" * 40]


def test_a_host_learns_of_an_expired_invitation_before_the_tables_show_the_expiry() -> None:
    made = network()
    (proposed,) = ask(made)
    assert isinstance(proposed, Propose)
    result = ProposeResult(proposed.number, applied=False, refused=Reason.EXPIRED)
    actions = made.service.on_replica_message(result, made.now)
    assert answer(actions) == JoinAnswer(Status.REFUSED, "the invitation has expired")


def test_a_removed_server_is_silent_until_it_has_a_lease_again() -> None:
    made = network()
    made.service.on_replica_message(Removed(), made.now)
    assert ask(made) == []
    assert made.service.counters["rejected.server_removed"] == 1
    made.service.on_replica_message(Lease(made.now + 1), made.now)
    assert len(ask(made)) == 1


def test_a_host_with_another_invitation_cannot_divert_the_answer_to_a_join() -> None:
    made = network()
    elsewhere = "fd77:676d:6170::def"
    made.change(replace(ROW, id="i2", keys=(key("other"),), addresses=(packed(elsewhere),)))
    (proposed,) = told(ask(made))
    assert isinstance(proposed, Propose)
    ask(made, at=elsewhere)
    assert answer(committed(made, proposed)).status is Status.JOINED
