"""How a test client distinguishes the answer to its registration from a notification."""

from ipaddress import IPv6Address, ip_address, ip_network

import pytest

from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import Eid, Locator, MapNotify, MapNotifyAck, Record
from wgmap_chaos.workloads.lisp import LispClient, Notification

MAX_NUMBER = 65535  # of a registration


def client() -> LispClient:
    return LispClient(IPv6Address("fd77::2"), iter(()), MAX_NUMBER)


@pytest.mark.parametrize("number", [1, 3, MAX_NUMBER])
def test_a_map_notify_with_a_registrations_nonce_is_its_acknowledgement(number: int) -> None:
    assert client().receive(encode(MapNotify(number, ()))) == MapNotify(number, ())


# This nonce of a real push was once mistaken for that of a registration.
@pytest.mark.parametrize("nonce", [223764209203838, MAX_NUMBER + 1, (1 << 64) - 1])
def test_a_map_notify_with_any_other_nonce_is_an_unsolicited_notification(nonce: int) -> None:
    assert isinstance(client().receive(encode(MapNotify(nonce, ()))), Notification)


def test_a_notifications_acknowledgement_has_its_nonce_and_its_records() -> None:
    nonce = MAX_NUMBER + 1
    locator = Locator(ip_address("192.0.2.11"), 7, bytes(32))
    records = (Record(Eid(ip_network("10.66.128.4/32")), (locator,), 60),)
    notification = client().receive(encode(MapNotify(nonce, records)))
    assert isinstance(notification, Notification)
    assert decode(notification.ack) == MapNotifyAck(nonce, records)
