"""The load that one host without peers puts on three map servers, in typical situations."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Self

from support.sim.agents.cluster import Responder
from support.sim.agents.lab import Lab
from wgmap_cluster.state.rows import Registration
from wgmap_cluster.stream.messages import Frame

DELAY_S = 0.01
OVERLOAD_S = 60.0
OVERLOAD_LOSS = 0.9


class Load(NamedTuple):
    """The numbers of messages, handshakes and writes, summed over all map servers."""

    messages: int  # that reached a responder
    handshakes: int
    registrations: int  # rows in the log


class HostAndServers(Lab):
    """A host behind a NAT that has registered, and whose responders may drop messages."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed=seed, delay=DELAY_S, agents=0)
        self.host = self.add_host(1, nat="keep", subnets=["10.66.200.0/24"])
        self.host.cluster_key = self.rotate_key()
        self.start()
        self.loss = 0.0
        self._counts = Counter[str]()
        for server in self.servers:
            self._watch_messages(server)
        self._watch_log()

    def _watch_messages(self, server: Responder) -> None:
        admit = server.service.admit

        def count_and_admit(data: bytes, source: tuple[str, int], now: float) -> bool:
            self._counts["messages"] += 1
            return self.world.rng.random() >= self.loss and admit(data, source, now)

        server.service.admit = count_and_admit

    def _watch_log(self) -> None:
        publish = self._log.publish

        def count_and_publish(frame: Frame) -> None:
            self._counts["rows"] += sum(isinstance(row, Registration) for row in frame.rows)
            publish(frame)

        self._log.publish = count_and_publish

    def load_of(self, action: Callable[[Self], None]) -> Load:
        """Run an action, and return the load during it."""
        self._counts.clear()
        capture = self.network.capture()
        action(self)
        kinds = Counter(sent.datagram.kind for sent in capture if sent.sender is self.host)
        return Load(self._counts["messages"], kinds["ctl.init"], self._counts["rows"])

    def boot(self, seconds: float = 10.0) -> None:
        """Cut the host's power for a second, and let it run."""
        self.host.reboot(down_s=1.0)
        self.run(1.0 + seconds)

    def boot_into_overload(self) -> None:
        """Boot the host while the responders drop most messages."""
        self.loss = OVERLOAD_LOSS
        self.boot(OVERLOAD_S)
        self.loss = 0.0
