"""A phone sends a known number of bytes through a shared gateway's exit, to check the usage."""

import json
from collections.abc import Iterable

from rollout.commands import run
from rollout.fleet import Fleet
from rollout.site import CONTROL_HOST, NETWORK

PUBLIC = "203.0.113.53"  # on the control host
BURST_BYTES = 10_000  # in each direction
BURST = f"ping -nq -c10 -i0.1 -W9 -s972 {PUBLIC}"


class ExitUsage:
    """The bytes that a tenant's phone has sent through the exit."""

    def __init__(self, fleet: Fleet, tenant: str, phone: str, gateways: Iterable[str]) -> None:
        """Make the control host the Internet of the gateway's machines."""
        self._fleet = fleet
        self._tenant = tenant
        self._phone = phone
        self._sent_bytes = 0
        run("ip", "-n", fleet.site.bridge, "address", "add", PUBLIC, "dev", "br0")
        for name in gateways:
            fleet.on(name, f"ip route add default via {NETWORK}.{CONTROL_HOST}")

    def send(self) -> None:
        """Send a burst. The phone must have a session."""
        self._fleet.on(self._phone, BURST)
        self._sent_bytes += BURST_BYTES

    def check(self) -> None:
        """Send a last burst, after which bytes that were lost or counted twice would show."""

        def totals() -> set[int]:
            command = f"wgmap usage --json --tenant {self._tenant}"
            [usage] = json.loads(self._fleet.on("ms1", command))
            return {usage["exit_in"], usage["exit_out"]}

        self.send()
        wanted = self._sent_bytes
        self._fleet.until(lambda: min(totals()) >= wanted, f"the usage reaches {wanted} bytes")
        assert totals() == {wanted}


def with_exit(file: str) -> str:
    """Return a device's configuration with a route to the public address."""
    return file.replace("AllowedIPs = ", f"AllowedIPs = {PUBLIC}/32, ")
