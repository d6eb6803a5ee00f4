"""The list of contacts that a responder gives to operators, with each delivery state."""

import pytest
from msgspec.structs import replace

from support.builders.tables import Network, enrolled, mapped, replies, request, server, told
from wgmap.identifiers import PeerNumber
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_cluster.responder import subscriptions
from wgmap_cluster.stream.messages import MAX_CONTACTS, Contact, ContactsQuery, ContactsReply

THREE = (
    enrolled("a1"),
    enrolled("a2"),
    enrolled("a3"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
    mapped("a3", "10.66.3.1/32"),
)


def known(network: Network, peer: int = 0, other: int = 0, most: int = 100) -> list[Contact]:
    (answer,) = told(
        network.service.on_replica_message(
            ContactsQuery(5, PeerNumber(peer), PeerNumber(other), most), network.now
        )
    )
    assert isinstance(answer, ContactsReply)
    assert answer.number == 5
    return list(answer.contacts)


def states(contacts: list[Contact]) -> dict[tuple[int, int], str]:
    return {(contact.agent, contact.subject): contact.state for contact in contacts}


def test_a_contact_is_pending_while_its_receipt_is_awaited_and_sent_otherwise() -> None:
    network = Network(*THREE)
    sampled = network.ask("a1", "10.66.2.1/32")
    network.ask("a1", "10.66.3.1/32")
    all_sent = dict.fromkeys([(1, 2), (2, 1), (1, 3), (3, 1)], "sent")
    assert states(known(network)) == all_sent | {(2, 1): "pending"}
    network.acknowledge(sampled)
    network.tick(3)
    assert states(known(network)) == all_sent
    assert {contact.age_s for contact in known(network)} == {3}


def test_an_unacknowledged_change_is_pending_and_then_timed_out() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32", nonce=1)
    network.change(mapped("a2", "10.66.2.1/32", version=2))
    assert states(known(network)) == {(1, 2): "pending"}
    network.tick(60)
    assert states(known(network)) == {(1, 2): "timed_out"}


def test_a_subscription_that_only_a_check_has_made_is_no_contact() -> None:
    network = Network(*THREE)
    network.check("a1", "a2")
    assert known(network) == known(network, 1) == known(network, 1, 2) == []


def test_an_unacknowledged_contact_is_timed_out_until_the_destination_sends_a_lookup() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32")
    network.tick(ANSWER_TIMEOUT_S)
    assert states(known(network, 2, 1))[2, 1] == "timed_out"
    network.ask("a2", "10.66.1.1/32")
    assert states(known(network, 2, 1))[2, 1] == "sent"


def test_contacts_can_be_filtered_by_one_peer_or_by_a_pair() -> None:
    network = Network(*THREE)
    for asker, eid in (("a1", "10.66.2.1/32"), ("a3", "10.66.2.1/32")):
        network.now += 1
        network.ask(asker, eid)
    assert list(states(known(network, 2))) == [(3, 2), (2, 3), (1, 2), (2, 1)]
    assert set(states(known(network, 1))) == {(1, 2), (2, 1)}
    assert set(states(known(network, 3, 2))) == {(3, 2), (2, 3)}
    assert known(network, 3, 1) == []
    assert known(network, 99) == []
    assert len(known(network, most=1)) == 1


def test_expired_contacts_are_not_listed() -> None:
    network = Network(*THREE)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    network.now += 60 * 60 + 1  # the TTL is an hour
    assert known(network) == known(network, 1) == known(network, 1, 2) == []


def test_a_subscription_to_the_server_list_is_not_listed_as_a_contact() -> None:
    network = Network(*THREE, server("ms1"))
    assert replies(network.ask("a1", "fd77:676d:6170::/64"))
    assert known(network) == []


def test_a_renamed_peer_keeps_its_contacts() -> None:
    network = Network(*THREE)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    network.change(replace(enrolled("a1"), name="b1"))
    assert set(states(known(network, 1))) == {(1, 2), (2, 1)}


@pytest.mark.slow
def test_the_list_of_contacts_has_a_bounded_length() -> None:
    count = subscriptions.MAX_RECENT
    peers = [f"a{n}" for n in range(10, 10 + count)]
    rows = [
        row
        for name in peers
        for row in (enrolled(name), mapped(name, _own(name), rloc="192.0.2.1"))
    ]
    network = Network(*THREE, *rows)
    for name in peers:
        network.now += 0.01
        network.send(name, request("10.66.2.1/32"))
    for contacts in (known(network, most=1 << 31), known(network, 2, most=1 << 31)):
        assert len(contacts) == MAX_CONTACTS
        assert contacts[0].age_s == 0
    assert set(states(known(network, 10))) == {(10, 2), (2, 10)}


def _own(name: str) -> str:
    number = int(name[1:])
    return f"10.66.{100 + number // 250}.{number % 250}/32"
