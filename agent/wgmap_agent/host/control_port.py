"""Binds the control interface's UDP port, or a spare one if another program has taken it.

Any user can take the port before the first start. Without a port the agent would restore its known
peers and never hear of their revocation. So it falls back on a port that only root can take. That
is not the default, because a NAT may map all ports below 1024 to a few hundred.
"""

import asyncio
import errno

from wgmap.daemon.log import Logger
from wgmap.wg.interface import InterfaceConfig, WireGuardError, WireGuardInterface
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.types import Interface, Kind, StateChange
from wgmap_agent.host.kernel import Kernel

SPARE_PORT = 823
POLL_S = 0.005
MAX_POLLS = 400

log = Logger("agent")


async def bind(
    config: AgentConfig, wireguard: WireGuardInterface, kernel: Kernel, hosting: Hosting
) -> AgentConfig:
    """Bind the control interface's UDP port, or the hosting's spare one if that is taken.

    Returns the configuration with the port that was bound. Raises WgmapError.
    """
    link = await kernel.network.link(kernel.network.index(wireguard.name))
    if not link.is_up:
        await _bring_up(wireguard, kernel, config.tun.mtu)
    try:
        await _listen(wireguard, config.control.port)
    except WireGuardError as error:
        if error.errno != errno.EADDRINUSE or not hosting.has_spare_port:
            raise
        log.warning("control.port is taken", reason=error, listen=SPARE_PORT)
        await _listen(wireguard, SPARE_PORT)
        return with_port(config, SPARE_PORT)
    return config


def with_port(config: AgentConfig, port: int) -> AgentConfig:
    """Return a copy of the configuration with another ``control.port``."""
    control = config.control.model_copy(update={"port": port})
    return config.model_copy(update={"control": control})


async def _bring_up(wireguard: WireGuardInterface, kernel: Kernel, mtu: int) -> None:
    """Bring the control interface up, listening on any free UDP port.

    While the link is down, WireGuard accepts a port setting without binding the port.
    """
    await wireguard.configure(InterfaceConfig(listen_port=0))
    await kernel.apply(StateChange(Kind.LINK, Interface.CONTROL, None, mtu))
    for _ in range(MAX_POLLS):  # wireguard-go follows its link a moment later.
        if (await wireguard.read()).listen_port:
            return
        await asyncio.sleep(POLL_S)


async def _listen(wireguard: WireGuardInterface, port: int) -> None:
    if (await wireguard.read()).listen_port != port:
        await wireguard.configure(InterfaceConfig(listen_port=port))
