"""The MTU of the path to a peer, measured with padded probes as in RFC 8899.

A probe is as large as the WireGuard message for a packet of its size, and must not be fragmented.
Nothing depends on ICMP or on a timer: each round ends with a tiny probe, and probes are answered in
order. If only the tiny one is answered, the larger ones before it did not fit.

=========  ==========================================================
state      meaning
=========  ==========================================================
UNKNOWN    The interface's MTU, or the last result, is assumed.
VERIFYING  One probe of the interface's MTU is under way.
SEARCHING  It was lost. Probes of all usual sizes are under way.
MEASURED   The largest probe that was answered is the MTU.
=========  ==========================================================
"""

from enum import Enum, auto

from wgmap.addresses import Endpoint
from wgmap.net.routes import MIN_MTU
from wgmap_agent.core.schedule import NEVER

TINY = 0  # the size of a round's last probe
# The sizes to try, the largest first. They are multiples of 16, to which WireGuard pads packets.
SIZES = (8912, 8000, 4000, *range(1440, MIN_MTU - 1, -16))
RETRY_S = 5.0  # after a measurement that got no answer
VALID_S = 60.0  # Then a result is checked again, if the tunnel carries large packets.


class MtuState(Enum):
    """The state of path MTU discovery. See the table in the module's docstring."""

    UNKNOWN = auto()
    VERIFYING = auto()
    SEARCHING = auto()
    MEASURED = auto()


class PathMtu:
    """Measures the largest packet that reaches one peer. All sizes are inner packets' bytes."""

    def __init__(self) -> None:
        self.state = MtuState.UNKNOWN
        self.limit: int | None = None  # the result, if it is below the interface's MTU
        self.endpoint: Endpoint | None = None  # of the last measurement
        self._started_at = -NEVER
        self._interface_mtu = 0
        self._probes: tuple[int, ...] = ()

    @property
    def has_probes(self) -> bool:
        """Whether ``take_probes`` would return a size."""
        return bool(self._probes)

    def take_probes(self) -> tuple[int, ...]:
        """Return and clear the sizes of the probes that must be sent now, in this order."""
        probes = self._probes
        self._probes = ()
        return probes

    def measure(self, now: float, endpoint: Endpoint, interface_mtu: int) -> None:
        """Start a measurement, unless the last one is recent and was of the same path."""
        wait_s = VALID_S if self.state is MtuState.MEASURED else RETRY_S
        is_same = (endpoint, interface_mtu) == (self.endpoint, self._interface_mtu)
        if interface_mtu <= MIN_MTU or (is_same and now < self._started_at + wait_s):
            return
        self.state = MtuState.VERIFYING
        self.endpoint = endpoint
        self._interface_mtu = interface_mtu
        self._started_at = now
        self._probes = (interface_mtu, TINY)

    def expire(self) -> None:
        """Invalidate the measured path MTU, because data gets no reply."""
        self.state = MtuState.UNKNOWN

    def on_answer(self, size: int) -> None:
        """Process the answer to the probe of this size."""
        if self.state is MtuState.UNKNOWN:
            return
        if size == self._interface_mtu:
            self.state = MtuState.MEASURED
            self.limit = None
        elif self.state is MtuState.VERIFYING and size == TINY:
            self.state = MtuState.SEARCHING
            smaller = (size for size in SIZES if size < self._interface_mtu)
            self._probes = (self._interface_mtu, *smaller, TINY)
        elif size > self._interface_mtu or size not in (*SIZES, TINY):
            return
        elif self.state is MtuState.SEARCHING:
            self.state = MtuState.MEASURED
            self.limit = max(size, MIN_MTU)
        elif self.state is MtuState.MEASURED and self.limit is not None:
            self.limit = max(size, self.limit)  # The answers were reordered.
