"""A fleet that loses a map server and gets it back, in virtual time: how its messages spread."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from support.agent_sim.host import Host
from support.agent_sim.lab import Lab, ServerHost
from support.agent_sim.wireguard import Message
from wgmap.addresses import Endpoint

DELAY_S = 0.01  # one way
PEERS = 3  # that each agent has a tunnel to


@dataclass(frozen=True, slots=True)
class Phase:
    """What happened when; seconds of virtual time."""

    title: str
    begin: float
    end: float


@dataclass
class Storm:
    """When there was work for each server: a message of the protocol, or a handshake to answer.

    WireGuard's keepalives are left out.
    """

    agents: int
    phases: list[Phase] = field(default_factory=list)
    arrived: dict[str, list[float]] = field(default_factory=dict)

    def per_s(self, server: str, phase: Phase, width_s: float) -> list[float]:
        """Return messages per second in one bin after the other."""
        bins = Counter(
            int((at - phase.begin) / width_s)
            for at in self.arrived[server]
            if phase.begin <= at < phase.end
        )
        count = int((phase.end - phase.begin) / width_s)
        return [bins[number] / width_s for number in range(count)]

    def peak(self, server: str, phase: Phase) -> float:
        """Return the most messages in any second of a phase."""
        return max(self.per_s(server, phase, 1.0))

    def share(self, server: str, phase: Phase) -> float:
        """Return the most messages in any second of a phase, for each agent."""
        return self.peak(server, phase) / self.agents


class _Counted:
    """A device of a server that notes when something arrives."""

    def __init__(self, storm: Storm, server: ServerHost) -> None:
        self._device = server.device
        self._world = server.world
        self._arrived = storm.arrived.setdefault(server.info.name, [])

    def receive(self, source: Endpoint, content: Message) -> None:
        """Take in a datagram."""
        if not self._device.dead and (content.kind == "init" or content.payload is not None):
            self._arrived.append(self._world.now)
        self._device.receive(source, content)


def simulate(agents: int, *, seed: int = 1, seconds: float = 60.0) -> Storm:
    """Let a fleet live, lose its first server, and get it back without any session."""
    storm = Storm(agents)
    lab = Lab(seed=seed, delay=DELAY_S, agents=agents)
    lab.world.logging = False
    for server in lab.servers:
        lab.world.bind(server.info.endpoint, server.info.name, _Counted(storm, server))
    for host in lab.hosts:
        host.check = lambda _: None  # the invariants are for other scenarios: they take long
    lab.start()
    for at, pair in enumerate(_pairs(agents)):
        source, target = (lab.hosts[number] for number in pair)
        lab.world.after(at * 20.0 / (agents * PEERS), lambda s=source, t=target: s.ping(t.eid))  # type: ignore[misc]
    lab.world.run(30)
    _phase(storm, lab, "nothing happens", seconds)
    lost = lab.servers[0]
    lost.die()
    _phase(storm, lab, "ms1 is lost", seconds)
    _reboot(lab, lost)
    _phase(storm, lab, "ms1 is back, without a session", seconds)
    assert lab.is_settled()
    heard = [_hears(host, seconds) for host in lab.hosts]
    assert all(heard), f"{heard.count(False)} agents do not hear every server"
    return storm


def _pairs(agents: int) -> Iterator[tuple[int, int]]:
    for step in range(1, PEERS + 1):
        for number in range(agents):
            yield number, (number + step) % agents


def _phase(storm: Storm, lab: Lab, title: str, seconds: float) -> None:
    begin = lab.world.now
    lab.world.run(seconds)
    storm.phases.append(Phase(title, begin, begin + seconds))


def _reboot(lab: Lab, server: ServerHost) -> None:
    """Have a server live again that knows its peers and no session of theirs."""
    server.device.peers.clear()
    for host in lab.hosts:
        server.enrol(host)
    server.revive()


def _hears(host: Host, seconds: float) -> bool:
    ages = [one.last_response_s for one in host.status().servers]
    return all(age is not None and age <= seconds for age in ages)
