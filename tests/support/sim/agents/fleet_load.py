"""The load that a fleet of average agents puts on its map servers, by kind of message.

Each host talks to ten lasting peers, and meets strangers at the sizing's rate. That leaves it about
20 tunnels. A third of the hosts is behind a NAT that changes ports, and a third behind one that
keeps them. Start with ``measure``.

The benchmark ``messages`` also copies this file into the previous release, and runs it there as a
program. So it may use only what both releases have.
"""

import json
import random
import sys
from collections import Counter
from collections.abc import Iterable
from ipaddress import IPv6Address
from typing import NamedTuple

from support.builders.policies import policy_commands, rule
from support.sim.agents.cluster import Responder
from support.sim.agents.host import OVERLAY, Host
from support.sim.agents.lab import Lab
from support.sim.agents.network import Datagram
from wgmap.addresses import Endpoint
from wgmap.lisp import codec
from wgmap.lisp.messages import NOTIFIES, MapRequest
from wgmap.protocol import extension
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.prefixes import is_inside
from wgmap_agent.core.settings import Settings
from wgmap_chaos.run.fleet import CONTACTS_PER_HOUR

HOSTS = 30
SERVERS = 3
DELAY_S = 0.02
NATS = ("change", "keep", "none")
LASTING_PEERS = 10
PING_INTERVAL_S = 45.0  # between lasting peers
HOUR_S = 3600
START_S = 300  # The hosts start within this time, so that their timers differ.
WARM_UP_S = 1000
AFTER_DEATH_S = 360  # Even an idle host notices a death within this time.
AFTER_RETURN_S = 120
FIRST_HOST = 40  # Lower numbers have the servers' addresses.
IP_AND_UDP_BYTES = 28
# Rare dumps of WireGuard and no ML-KEM make the simulation fast. Without ML-KEM no tunnel becomes
# dormant, so a stranger is forgotten after the idle timeout, and can be met again.
# The slowdown of drift checks is given by position, because the releases name it differently.
_RARE_DUMPS = Hosting(False, 3.0, quiet_poll_s=12.0, has_other_firewall=False)
SETTINGS = Settings(hosting=_RARE_DUMPS, poll_s=4.0, post_quantum="off")

# The kinds of load that no responder has.
HANDSHAKE = "handshake"
KEEPALIVE = "keepalive"
SENT_KEEPALIVE = "sent keepalive"
QUIET_PROBE = "quiet probe"
SENT_BYTES = "sent bytes"
OF_THE_KERNEL = HANDSHAKE, KEEPALIVE, SENT_KEEPALIVE, QUIET_PROBE, SENT_BYTES
ALL = "all"  # the sum of the other kinds, which are messages to a responder

_WIREGUARD = {"ctl.init": HANDSHAKE, "ctl.response": HANDSHAKE, "ctl.data": KEEPALIVE}
_EXTENSIONS = {extension.header(1902): "report", extension.header(1906): "check"}
_TYPES = {codec.TYPE_MAP_REGISTER: "registration", codec.TYPE_MAP_NOTIFY_ACK: "acknowledgement"}


class Event(NamedTuple):
    """Some load at a server."""

    time: float
    server: int
    kind: str
    amount: int = 1


class BusyLab(Lab):
    """A lab whose servers are equally near, and record their load. Its hosts start unasked."""

    def __init__(self, hosts: int = HOSTS, *, seed: int = 1, has_policy: bool = False) -> None:
        super().__init__(seed=seed, delay=DELAY_S, agents=0, servers=SERVERS, settings=SETTINGS)
        self.checks_invariants = False
        self._rng = random.Random(seed)
        self._events: list[Event] = []
        cluster_key = self.rotate_key()
        for number in range(hosts):
            host = self.add_host(FIRST_HOST + number, nat=NATS[number % len(NATS)])
            host.cluster_key = cluster_key
        if has_policy:
            self._allow_all_by_a_rule()
        for number, server in enumerate(self.servers):
            self._watch(number, server)
        for position, host in enumerate(self.hosts):
            self.after(self._rng.uniform(0, START_S - 10), host.start)
            first_meeting_s = START_S + self._rng.uniform(0, HOUR_S / CONTACTS_PER_HOUR)
            self.after(first_meeting_s, self._meet_strangers, host)
            for step in range(1, 1 + LASTING_PEERS // 2):  # The other half begin the talk.
                peer = self.hosts[(position + step) % hosts]
                self.after(START_S + self._rng.uniform(0, 600), self._talk, host, peer)

    def record(self, seconds: float) -> list[Event]:
        """Run, and return the load meanwhile."""
        self._events = []
        self.world.run(seconds)
        return self._events

    def return_first_server(self) -> None:
        """Start the dead first server again, without its subscriptions."""
        self.servers[0].restart()
        self.servers[0].revive()

    def _allow_all_by_a_rule(self) -> None:
        for host in self.hosts:
            self.set_peer(host, tags=("all",))
        for command in policy_commands(rule("all", "all", "all", "tcp/22")):
            self.apply(command)

    def _talk(self, host: Host, peer: Host) -> None:
        host.app.ping(peer.eid)
        self.after(PING_INTERVAL_S, self._talk, host, peer)

    def _meet_strangers(self, host: Host) -> None:
        others = (other for other in self.hosts if other is not host)
        if strangers := [other for other in others if host.agent.mapping_at(other.eid) is None]:
            host.app.ping(self._rng.choice(strangers).eid)
        pause_s = self._rng.uniform(0.5, 1.5) * HOUR_S / CONTACTS_PER_HOUR
        self.after(pause_s, self._meet_strangers, host)

    def _watch(self, number: int, server: Responder) -> None:
        serve = server.on_lisp
        receive = server.receive
        send = server.send_udp

        def note(kind: str, amount: int = 1) -> None:
            self._events.append(Event(self.now, number, kind, amount))

        def note_and_serve(agent: IPv6Address, message: bytes) -> None:
            note(_kind_of(message))
            serve(agent, message)

        def note_and_receive(datagram: Datagram) -> None:
            events_before = len(self._events)
            receive(datagram)
            if server.is_dead:
                return
            if datagram.kind in _WIREGUARD:
                note(_WIREGUARD[datagram.kind])
            elif datagram.kind.startswith("probe."):
                note("probe" if len(self._events) > events_before else QUIET_PROBE)

        def note_and_send(
            kind: str, port: int, to: Endpoint, content: object, length: int, **options: object
        ) -> None:
            note(SENT_BYTES, IP_AND_UDP_BYTES + length)
            if kind == "ctl.data":
                note(SENT_KEEPALIVE)
            send(kind, port, to, content, length, **options)

        server.on_lisp = note_and_serve
        server.receive = note_and_receive
        server.send_udp = note_and_send


def _kind_of(message: bytes) -> str:
    if message[0] >> 4 != codec.TYPE_MAP_REQUEST:
        return _TYPES.get(message[0] >> 4) or _EXTENSIONS[message[:2]]
    request = codec.decode(message)
    assert isinstance(request, MapRequest)
    if not is_inside(request.records[0].eid.prefix, OVERLAY):
        return "sign of life"  # a lookup of one server, or of all
    return "contact" if request.nonce & NOTIFIES else "lookup"


def count(events: Iterable[Event]) -> Counter[str]:
    """Return the load by kind, and the sum of the messages to responders as ALL."""
    counts = Counter[str]()
    for event in events:
        counts[event.kind] += event.amount
        counts[ALL] += event.kind not in OF_THE_KERNEL
    return counts


def busiest_minute(events: list[Event]) -> Counter[str]:
    """Return the load of the server and the 60 s, in steps of 5 s, with the most messages."""
    starts = range(int(events[0].time), int(events[-1].time) - 55, 5)
    by_server = ([each for each in events if each.server == server] for server in range(SERVERS))
    minutes = (
        count(each for each in own if start <= each.time < start + 60)
        for own in by_server
        for start in starts
    )
    return max(minutes, key=lambda minute: minute[ALL])


def measure(
    hosts: int = HOSTS, hour_s: int = HOUR_S, *, seed: int = 1, has_policy: bool = False
) -> dict[str, dict[str, float]]:
    """Return one agent's load by period and kind, before and after a server's death and return.

    The hour, of which ``hour_s`` are simulated, is the sum of all servers. A minute is that of one.
    """

    def of_an_agent(counts: Counter[str], periods: float = 1.0) -> dict[str, float]:
        return {kind: counts[kind] / periods / hosts for kind in sorted(counts)}

    lab = BusyLab(hosts, seed=seed, has_policy=has_policy)
    lab.record(WARM_UP_S)
    hour = of_an_agent(count(lab.record(hour_s)), hour_s / HOUR_S)
    tunnels = sum(host.agent.count_tunnels() for host in lab.hosts) / hosts
    lab.servers[0].die()
    after_death = lab.record(AFTER_DEATH_S)
    lab.return_first_server()
    after_return = lab.record(AFTER_RETURN_S)
    survivor_minutes = (SERVERS - 1) * AFTER_DEATH_S / 60
    return {
        "an hour": hour,
        "mean minute after a death": of_an_agent(count(after_death), survivor_minutes),
        "busiest minute after a death": of_an_agent(busiest_minute(after_death)),
        "busiest minute after the return": of_an_agent(busiest_minute(after_return)),
        "state": {"tunnels": tunnels},
    }


if __name__ == "__main__":
    json.dump(measure(**json.load(sys.stdin)), sys.stdout)
