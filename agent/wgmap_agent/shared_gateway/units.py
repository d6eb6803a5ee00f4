"""The launcher that runs each program of a tenant as a unit of systemd.

The units have the limits, and systemd restarts a program that has ended. They do not depend on the
supervisor's unit, and are not enabled: after a boot the supervisor first makes their namespaces.
"""

from contextlib import suppress

from wgmap.cli.unit import systemctl
from wgmap.errors import WgmapError
from wgmap.protocol.shared_gateways import SLOTS
from wgmap_agent.shared_gateway.launcher import PROGRAMS


class UnitLauncher:
    """A ``Launcher`` for the units wgmap-tenant-PROGRAM@SLOT.service."""

    def running(self) -> set[int]:
        """Return the slots whose units both run, or wait for their automatic restart."""
        options = "--plain", "--full", "--no-legend", "--state=active,activating"
        listing = systemctl("list-units", *options, *_units("*"))
        names = {line.split()[0] for line in listing.splitlines()}
        return {slot for slot in range(SLOTS) if names.issuperset(_units(slot))}

    def start(self, slot: int) -> None:
        """Start the units of a slot."""
        systemctl("start", *_units(slot))

    def restart(self, slot: int) -> None:
        """Restart the main process of each unit."""
        systemctl("restart", *_units(slot))

    def stop(self, slot: int) -> None:
        """Stop the units of a slot, and kill the processes that a restart would keep."""
        units = _units(slot)
        systemctl("stop", *units)
        # This fails for a unit without processes, because systemd has forgotten that unit.
        with suppress(WgmapError):
            systemctl("kill", "--signal=KILL", *units)


def _units(slot: int | str) -> list[str]:
    return [f"wgmap-tenant-{program}@{slot}.service" for program in PROGRAMS]
