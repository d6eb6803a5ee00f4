"""A map server adds a relay locator for every agent."""

import ipaddress
from dataclasses import replace as changed

from msgspec.structs import replace

from support.builders.tables import (
    SETTINGS,
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    packed,
    replies,
)
from wgmap.addresses import relay_address
from wgmap.lisp.messages import Locator, MapNotify, MapReply
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.rows import Mapping

SERVER = PublicKey(key("control ms1"))
RELAYING = changed(SETTINGS, relay=SERVER)


def hidden(name: str, where: str) -> Mapping:
    """Return the mapping of a host behind a NAT."""
    mapping = mapped(name, where)
    home = replace(mapping.locators[0], private_address=packed("192.168.1.2"))
    return replace(mapping, locators=(home,))


def last_locator(message: MapReply | MapNotify) -> Locator:
    return message.records[0].locators[-1]


def test_both_ends_of_a_contact_learn_the_relay_locator_of_a_host_behind_a_nat() -> None:
    rows = (
        enrolled("a1"),
        enrolled("a2"),
        hidden("a1", "10.66.1.1/32"),
        hidden("a2", "10.66.2.1/32"),
    )
    actions = Network(*rows, settings=RELAYING).ask("a1", "10.66.2.1/32")
    [reply] = replies(actions)
    [(to, notify)] = notifies(actions)
    assert to == control("a2")
    for message, peer in ((reply, "a2"), (notify, "a1")):
        relay = last_locator(message)
        assert relay.address == relay_address(SERVER, ipaddress.IPv6Address(control(peer)))
        assert (relay.port, relay.priority, relay.key) == (51820, 254, key(peer))
        assert len(message.records[0].locators) == 2


def test_a_host_without_any_locator_is_reached_by_the_relay_alone() -> None:
    nowhere = replace(mapped("a2", "10.66.2.1/32"), locators=())
    network = Network(enrolled("a1"), enrolled("a2"), nowhere, settings=RELAYING)
    [reply] = replies(network.ask("a1", "10.66.2.1/32"))
    [relay] = reply.records[0].locators
    assert (relay.priority, relay.key) == (254, key("a2"))


def test_the_relay_is_the_last_resort_of_a_host_without_a_nat() -> None:
    rows = enrolled("a1"), enrolled("a2"), mapped("a2", "10.66.2.1/32")
    [reply] = replies(Network(*rows, settings=RELAYING).ask("a1", "10.66.2.1/32"))
    direct, relay = reply.records[0].locators
    assert direct.private_address is None
    assert relay.address == relay_address(SERVER, ipaddress.IPv6Address(control("a2")))
    assert (relay.port, relay.priority, relay.weight) == (51820, 254, 0)


def test_a_server_that_does_not_relay_adds_no_relay_locator() -> None:
    network = Network(enrolled("a1"), enrolled("a2"), hidden("a2", "10.66.2.1/32"))
    [reply] = replies(network.ask("a1", "10.66.2.1/32"))
    assert str(last_locator(reply).private_address) == "192.168.1.2"


def test_a_registered_control_address_sets_the_port_of_the_relay_locator() -> None:
    mapping = mapped("a2", "10.66.2.1/32")
    wish = replace(mapping.locators[0], address=packed(control("a2")), port=4500, priority=255)
    mapping = replace(mapping, locators=(*mapping.locators, wish))
    network = Network(enrolled("a1"), enrolled("a2"), mapping, settings=RELAYING)
    [reply] = replies(network.ask("a1", "10.66.2.1/32"))
    _, relay = reply.records[0].locators
    assert relay.address == relay_address(SERVER, ipaddress.IPv6Address(control("a2")))
    assert (relay.port, relay.priority, relay.weight) == (4500, 254, wish.weight)
