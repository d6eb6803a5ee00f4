"""The workload of hostile peers, with a lab that accepts everything."""

import itertools
from collections.abc import Iterable
from random import Random
from unittest.mock import AsyncMock, MagicMock

import pytest

from wgmap_chaos.workloads.hostile import HostilePeers


async def test_a_stop_ends_an_attack_at_its_next_datagram(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = HostilePeers(MagicMock(), "", (), 1, lambda _: None)
    for step in ("_change", "_get_first_session", "_connect"):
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
