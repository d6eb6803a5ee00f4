"""Change the underlay addresses of an agent's host, as roaming to another network does."""

import asyncio

from wgmap.addresses import IPAddress
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import Namespace

# Agents start at .11, so steps of 50 give each of 39 agents three more addresses of its own.
STEP = 50
POSITIONS = 4


class Mover:
    """Tracks one agent's current addresses and moves it; every move raises LabError on failure."""

    def __init__(self, agent: AgentEntry) -> None:
        self.agent = agent
        self._position = 0

    @property
    def addresses(self) -> tuple[IPAddress, ...]:
        """The current underlay addresses, IPv4 first."""
        return tuple(address + self._position * STEP for address in self.agent.underlay)

    async def move(self) -> None:
        """Move the host to its next set of underlay addresses."""
        await self._move_to((self._position + 1) % POSITIONS)

    async def back(self) -> None:
        """Move the host to its previous set of underlay addresses."""
        await self._move_to((self._position - 1) % POSITIONS)

    async def home(self) -> None:
        """Return to the addresses in ``lab.json``."""
        if self._position:
            await self._move_to(0)

    async def _move_to(self, position: int) -> None:
        """Replace all addresses in one batch, adding each new one before deleting the old one."""
        previous = self.addresses
        self._position = position
        port = self.agent.underlay_port
        script = ""
        for old, new in zip(previous, self.addresses, strict=True):
            length = 24 if old.version == 4 else 64
            options = "" if old.version == 4 else " nodad"
            script += f"addr add {new}/{length} dev {port}{options}\n"
            script += f"addr del {old}/{length} dev {port}\n"
        await asyncio.to_thread(Namespace(self.agent.netns).ip, "-batch", "-", text=script)
