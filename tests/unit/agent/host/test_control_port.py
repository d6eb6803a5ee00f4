"""The choice of the control interface's UDP port when another program has the configured one."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest

from wgmap.wg.interface import InterfaceConfig, WireGuardError
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.hosting import STANDALONE, Hosting
from wgmap_agent.host import control_port
from wgmap_agent.shared_gateway.worker.hosted import HOSTING


async def bind_taken_port(hosting: Hosting) -> AgentConfig:
    config = AgentConfig.model_construct()

    def configure(wanted: InterfaceConfig) -> None:
        if wanted.listen_port == config.control.port:
            raise WireGuardError("wg0", errno.EADDRINUSE, "cannot listen")

    wireguard = AsyncMock(configure=AsyncMock(side_effect=configure))
    return await control_port.bind(config, wireguard, Mock(network=Mock(link=AsyncMock())), hosting)


async def test_a_host_takes_the_spare_port() -> None:
    config = await bind_taken_port(STANDALONE)
    assert config.control.port == control_port.SPARE_PORT


async def test_a_shared_gateways_tenant_takes_no_port_that_its_machine_does_not_translate() -> None:
    with pytest.raises(WireGuardError, match="cannot listen"):
        await bind_taken_port(HOSTING)
