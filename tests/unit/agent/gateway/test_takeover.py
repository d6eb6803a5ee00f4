"""The order of a takeover's steps: no packet may start a device's handshake too early."""

from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from wgmap.wg.interface import InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_agent.gateway.core import Effects
from wgmap_agent.gateway.runner import Runner


async def test_a_takeover_sets_the_groups_key_only_after_the_port_and_the_endpoints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    secret = PrivateKey.generate()
    runner = Runner(Mock(), secret, Mock(), Counter(), Mock())
    steps = []

    async def configure(config: InterfaceConfig) -> None:
        if config.private_key:
            steps.append("the group's key" if config.private_key == secret else "another key")
        if config.peers:
            steps.append("endpoints")

    runner._wireguard = Mock(configure=configure)
    runner._table = Mock(expect=lambda _: False, expect_locks=lambda _: False)
    monkeypatch.setattr(
        runner, "_repair_rules", AsyncMock(side_effect=lambda: steps.append("port"))
    )
    await runner._apply(Effects(expires_sessions=True, endpoints=[PeerConfig(secret.public)]))
    assert steps == ["another key", "port", "endpoints", "the group's key"]
