"""The real responder and state machine with one group of gateways, for tests of their parts."""

from collections import Counter
from ipaddress import IPv6Address, ip_address
from random import Random
from typing import Any

from msgspec.structs import replace

from support.builders import groups, state_machine
from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN, Driver, prefix
from support.core_control import schedule_for
from support.sim.registering import Registering, agent
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.protocol.devices import GATEWAY_PORT, PairQuery, decode_to_server
from wgmap_agent.core.schedule import Timers
from wgmap_agent.gateway.client import Listener, ServerClient
from wgmap_cluster.responder.actions import Send
from wgmap_cluster.state.commands import Command, NewPeer, Revoke, SetPolicy
from wgmap_cluster.state.peer_spec import PeerSpec

ADDRESS = IPv6Address("fd00::1")
OVERLAY = prefix("10.66.0.0/16"), prefix("fd66::/48")
GROUP = "gateway"  # its name and its tag
GROUP_NUMBER = PeerNumber(1)
PEERS_PER_COMMAND = 200  # The size of a command is limited.
_SOURCES = {member: (agent(member)[0], GATEWAY_PORT) for member in (1, 2)}
_MEMBERS = {source: member for member, source in _SOURCES.items()}


def device(name: str, key: bytes, *prefixes: str) -> NewPeer:
    """Return a device of the group, which has its name as a tag."""
    packed = tuple(map(prefix, prefixes))
    return NewPeer(
        name, DEFAULT_TENANT, PeerSpec(packed, tags=(name,), group=GROUP_NUMBER, device_key=key)
    )


def host(name: str, key: bytes, *prefixes: str) -> NewPeer:
    """Return a host outside the group, which has its name as a tag."""
    return NewPeer(name, DEFAULT_TENANT, PeerSpec(tuple(map(prefix, prefixes)), tags=(name,)), key)


class GatewayServer:
    """A map server whose group has the members 1 and 2. At first 1 holds it, without a policy.

    Attributes:
        is_up: Whether the datagrams in ``serve`` arrive.
        queries: The source and the destination of each pair that ``serve`` was asked about.
    """

    def __init__(self, *pools: str) -> None:
        self.is_up = True
        self.queries: list[tuple[str, str]] = []
        self._services: dict[tuple[str, str], str] = {}  # by the two selectors of a rule
        driver = Driver(founded=False)
        driver.done(replace(state_machine.bootstrap(), overlay=OVERLAY))
        self.machine = driver.machine
        self._responder = Registering(driver, now=0.0)
        self._notices = list[Send]()
        self.enrol(groups.group(GROUP, *pools))
        self.set_peer(GROUP, tags=(GROUP,))
        for member in _SOURCES:
            address = f"10.66.0.{100 + member}"
            self.enrol(groups.member(f"member{member}", member, address))
            self._require(state_machine.register(member, 1, address))
        self.set_holder(1)

    # Changes of the state

    def enrol(self, *peers: NewPeer) -> None:
        for start in range(0, len(peers), PEERS_PER_COMMAND):
            self._require(groups.add(*peers[start : start + PEERS_PER_COMMAND]))

    def set_peer(self, name: str, **settings: Any) -> None:
        """Change some fields of a peer's ``PeerSpec``."""
        self._require(state_machine.set_peer(self.machine, name, **settings))

    def revoke(self, name: str) -> None:
        self._require(Revoke(name, ORIGIN))

    def set_holder(self, member: int) -> None:
        self._require(groups.hold(self.machine.state, f"member{member}"))

    def allow(self, source: str, destination: str, services: str) -> None:
        """Replace the policy's rule for two selectors. Spaces separate the services, if any."""
        self._services[source, destination] = services
        self.apply_policy()

    def apply_policy(self) -> None:
        """Put a policy in force that has only the rules of ``allow``."""
        text = "".join(
            rule(f"rule{number}", *selectors, *services.split())
            for number, (selectors, services) in enumerate(self._services.items())
            if services
        )
        self._require(*policy_commands(text))

    def remove_policy(self) -> None:
        self._require(SetPolicy(DEFAULT_TENANT, b"", "", ORIGIN))

    def _require(self, *commands: Command) -> None:
        self._notices += self._responder.require(*commands)

    # Datagrams

    def take_notices(self, now: float) -> list[tuple[int, bytes]]:
        """Return the notices for gateways that are due, each with its recipient."""
        self._responder.now = now
        sends = self._notices
        self._notices = []
        if self._responder.service.is_notifying(now):
            sends += self._responder.tick(0.0)
        to_gateways = (send for send in sends if send.destination in _MEMBERS)
        return [(_MEMBERS[send.destination], send.datagram) for send in to_gateways]

    def receive(self, now: float, member: int, datagram: bytes) -> list[tuple[int, bytes]]:
        """Handle a group member's datagram; return the datagrams sent and their recipients."""
        self._responder.now = now
        return [
            (_MEMBERS[send.destination], part)
            for send in self._responder.on_datagram(datagram, _SOURCES[member])
            for part in self._responder.service.split(send)
        ]

    def client(self, timers: Timers, listener: Listener) -> ServerClient:
        """Return a new client for ``serve``."""
        return ServerClient(timers, schedule_for(ADDRESS), listener, Counter(), Random(0))

    def serve(self, now: float, client: ServerClient) -> None:
        """Answer the policy queries of member 1's client until it sends no more."""
        for member, notice in self.take_notices(now):
            if member == 1 and self.is_up:
                client.on_datagram(now, ADDRESS, notice)
        while (datagrams := client.take_datagrams()) and self.is_up:
            for _, datagram in datagrams:
                self._record_query(datagram)
                for _, answer in self.receive(now, 1, datagram):
                    client.on_datagram(now, ADDRESS, answer)

    def _record_query(self, datagram: bytes) -> None:
        query = decode_to_server(datagram)
        if isinstance(query, PairQuery):
            self.queries.append((str(ip_address(query.source)), str(ip_address(query.destination))))
