"""The workload of hostile peers, with a lab that accepts everything."""

import itertools
from collections.abc import Iterable
from ipaddress import IPv6Address, ip_address, ip_network
from random import Random
from unittest.mock import AsyncMock, MagicMock

import pytest

from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapRegister
from wgmap_chaos.workloads.attacks import Attacker, Knowledge
from wgmap_chaos.workloads.background import Pace
from wgmap_chaos.workloads.hostile import HostilePeers


async def test_stopping_the_workload_ends_an_attack_before_its_next_datagram(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peers = HostilePeers(MagicMock(), "", Pace(), 1, lambda _: None)
    for step in ("_change", "_get_first_session", "_connect", "_record_revocation"):
        monkeypatch.setattr(peers, step, AsyncMock())
    sent = []

    async def send(datagrams: Iterable[bytes], _rate: float) -> None:
        for datagram in datagrams:
            sent.append(datagram)
            peers.stop()

    client = MagicMock(send=send, sent=0)
    client.identity.name = "x0"
    client.attacker.attack.return_value = itertools.repeat(b"attack", 40)
    await peers._run_peer(client, 3600.0, 1.0, Random(1))
    assert sent == [b"attack"]


def test_fewer_churn_prefixes_do_not_shrink_the_largest_registration_attack() -> None:
    subnets = (ip_network("10.66.0.0/24"),)
    knowledge = Knowledge(
        "x0", IPv6Address("fd00::1"), ip_address("192.0.2.1"), subnets, (), (), ()
    )
    attacker = Attacker(knowledge, lambda _: 0, churn_prefixes=12)
    _, *changes = attacker._churn()
    messages = [decode(each.data) for each in (*changes, next(attacker._largest_registration()))]
    sizes = [len(message.records) for message in messages if isinstance(message, MapRegister)]
    assert sizes == [12, 12, 12, 64]
