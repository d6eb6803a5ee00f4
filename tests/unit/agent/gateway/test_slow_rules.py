"""A slow nft holds up neither a gateway's revocations nor a shared gateway's supervisor."""

import asyncio
import subprocess
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from support.waiting import eventually
from wgmap.clock import now
from wgmap.net.errors import NetworkError
from wgmap.net.nftables.text_rules import NftError
from wgmap.wg.interface import InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core.problems import Problems
from wgmap_agent.gateway.core import Effects
from wgmap_agent.gateway.runner import Runner
from wgmap_agent.gateway.service import NO_GATEWAY_RULES, GatewayService
from wgmap_agent.shared_gateway.firewall.machine_table import MachineTable


async def test_devices_are_removed_but_not_added_while_nft_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    added = PeerConfig(PrivateKey.generate().public)
    revoked, revoked_later = (PeerConfig(PrivateKey.generate().public, remove=True) for _ in "12")
    runner = Runner(Mock(), PrivateKey.generate(), Mock(), Counter(), Mock())
    pending = list[PeerConfig]()
    during_nft = list[tuple[PeerConfig, ...]]()
    nft_ends = asyncio.Event()

    async def configure(config: InterfaceConfig) -> None:
        during_nft.append(config.peers)
        if pending:
            nft_ends.set()
        pending.append(revoked_later)

    runner.core = Mock(pending_peers=lambda: pending)
    runner._wireguard = wireguard = Mock(configure=configure, begin=Mock(return_value=None))
    runner._table = Mock(expect=lambda _: True, expect_locks=lambda _: False)
    monkeypatch.setattr(runner, "_repair_rules", nft_ends.wait)
    await asyncio.wait_for(runner._apply(Effects(peers=[added, revoked])), 30)
    assert during_nft[:2] == [(revoked,), (revoked, revoked_later)]
    wireguard.begin.assert_called_once_with(InterfaceConfig(peers=(added, revoked)))


async def test_devices_are_disconnected_at_the_first_failure_to_write_the_gateways_table(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runner = Runner(Mock(), PrivateKey.generate(), Mock(), Counter(), Mock())
    runner._table = Mock(repair_rules=Mock(side_effect=NftError("nft", 22)))
    problems = Problems()
    service = GatewayService(Mock(), problems)
    disconnect = AsyncMock()
    monkeypatch.setattr(service, "disconnect_unless_running", disconnect)
    monkeypatch.setattr(service, "_serve", lambda _: runner._repair_rules())
    service._restart_due.set()
    running = asyncio.create_task(service.run())
    [problem] = await eventually(lambda: problems.all(now()))
    running.cancel()
    assert disconnect.called
    assert problem.what.startswith(NO_GATEWAY_RULES)


async def test_a_suspended_gateway_disconnects_its_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    service = GatewayService(Mock(), Problems())
    disconnect = AsyncMock()
    monkeypatch.setattr(service, "disconnect_unless_running", disconnect)
    running = asyncio.create_task(service.run())
    service.suspend()
    await eventually(lambda: disconnect.called)
    running.cancel()


def test_the_supervisor_gives_nft_six_seconds_in_all(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(side_effect=subprocess.TimeoutExpired("nft", 0))
    monkeypatch.setattr(subprocess, "run", run)
    table = MachineTable.__new__(MachineTable)  # Its sockets would need root.
    table._table = table._initial_state = ""
    table._timed = {}
    with pytest.raises(NetworkError, match="did not finish in 3 s"):
        table._replace_rules("")
    assert sum(call.kwargs["timeout"] for call in run.call_args_list) == 6
