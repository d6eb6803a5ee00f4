"""Faults during tunnel setup: which message is lost or late, and where.

LISP messages are matched inside the control tunnel, where they are in clear text, by their type
and by the IPv4 EID of their first record. That EID tells a notification from the answer to a
registration. WireGuard handshakes are matched on the underlay, by type and length. Offsets in nft
expressions are bits from the start of the UDP header.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address

from wgmap_agent.core.data.early_crypto import MessageType
from wgmap_chaos.faults.packet_loss import (
    MAP_NOTIFY,
    MAP_REPLY,
    MAP_REQUEST,
    Loss,
    match_lisp,
)
from wgmap_chaos.lab.inventory import AgentEntry, Inventory
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import DATA_PORT

REPEATED_LOSSES = 3  # of a message that is sent again
_UDP_HEADER_BYTES = 8


@dataclass(frozen=True, slots=True)
class Pair:
    """The agent that sends the first packet, its destination, and their lab."""

    lab: Inventory
    initiator: AgentEntry
    target: AgentEntry

    def reversed(self) -> "Pair":
        """Return the pair with the roles swapped."""
        return Pair(self.lab, self.target, self.initiator)


@dataclass(frozen=True, slots=True)
class SetupFault:
    """A disturbance of one tunnel setup, in addition to the underlay's delay."""

    losses: Callable[[Pair], tuple[Loss, ...]] = lambda _: ()
    any_loss: bool = False  # one of the losses suffices, as the agents choose who sends the message
    simultaneous: bool = False  # the target contacts the initiator at the same moment
    loss_percent: float = 0.0  # random loss on the whole underlay
    answers_late_ms: float = 0.0  # delays answers to the initiator, but not the notification


@contextmanager
def servers_delayed(lab: Lab, agent: str, extra_ms: float) -> Iterator[None]:
    """Delay everything that servers send to an agent during the block; raises LabError."""
    servers = lab.server_names if extra_ms else []
    try:
        for server in servers:
            lab.divert(server, agent, extra_ms)
        yield
    finally:
        for server in servers:
            lab.divert(server, agent, 0.0)
        # Let delayed messages arrive now: later they would reintroduce a forgotten peer.
        time.sleep(extra_ms / 1e3)


def _ipv4_eid(agent: AgentEntry) -> int:
    return int(next(eid for eid in agent.eids if isinstance(eid, IPv4Address)))


def _notifications(pair: Pair, count: int) -> tuple[Loss, ...]:
    match = match_lisp(MAP_NOTIFY, (224, _ipv4_eid(pair.initiator)))
    return (Loss(pair.target.netns, pair.target.control_interface, match, count),)


def _replies(pair: Pair, count: int) -> tuple[Loss, ...]:
    match = match_lisp(MAP_REPLY, (192, _ipv4_eid(pair.target)))
    return (Loss(pair.initiator.netns, pair.initiator.control_interface, match, count),)


def _requests(pair: Pair) -> tuple[Loss, ...]:
    match = tuple(f"ip6 saddr {pair.initiator.control} {each}" for each in match_lisp(MAP_REQUEST))
    return tuple(Loss(server.netns, server.control_interface, match) for server in pair.lab.servers)


def _handshakes(pair: Pair, message_type: int, length: int) -> tuple[Loss, ...]:
    """Return packet filter rules that drop one type of WireGuard handshake message at two agents.

    Both agents need a rule, because whichever has the lower key initiates.
    """
    match = (
        f"meta l4proto udp udp dport {DATA_PORT} udp length {length + _UDP_HEADER_BYTES}"
        f" @th,64,32 0x{message_type:02x}000000"  # the type, then three reserved bytes
    )
    agents = (pair.target, pair.initiator)
    return tuple(Loss(agent.netns, agent.underlay_port, match) for agent in agents)


def _initiations(pair: Pair) -> tuple[Loss, ...]:
    return _handshakes(pair, message_type=1, length=148)


def _responses(pair: Pair) -> tuple[Loss, ...]:
    return _handshakes(pair, message_type=2, length=92)


def _key_messages(pair: Pair, kind: MessageType) -> tuple[Loss, ...]:
    """Return rules that drop the first offer or answer at both agents, since either may offer."""
    match = f"meta l4proto udp udp dport {DATA_PORT} @th,64,8 {kind.value:#x}"
    agents = (pair.target, pair.initiator)
    return tuple(Loss(agent.netns, agent.underlay_port, match) for agent in agents)


SETUP_FAULTS: Mapping[str, SetupFault] = {
    "none": SetupFault(),
    "the first push is lost": SetupFault(lambda pair: _notifications(pair, 1)),
    "the first three pushes are lost": SetupFault(
        lambda pair: _notifications(pair, REPEATED_LOSSES)
    ),
    "the first request to each server is lost": SetupFault(_requests, any_loss=True),
    "the first reply is lost": SetupFault(lambda pair: _replies(pair, 1)),
    "the first three replies are lost": SetupFault(lambda pair: _replies(pair, REPEATED_LOSSES)),
    "the first key offer is lost": SetupFault(
        lambda pair: _key_messages(pair, MessageType.KEY_OFFER), any_loss=True
    ),
    "the first key answer is lost": SetupFault(
        lambda pair: _key_messages(pair, MessageType.KEY_ANSWER), any_loss=True
    ),
    "the first initiation is lost": SetupFault(_initiations, any_loss=True),
    "the first response is lost": SetupFault(_responses, any_loss=True),
    "simultaneous setup": SetupFault(simultaneous=True),
    # Without delay, the faster agent has its tunnel before the other one asks, so notifications
    # are sent in only one direction. Chance decides which.
    "simultaneous setup, the first push to each is lost": SetupFault(
        lambda pair: _notifications(pair, 1) + _notifications(pair.reversed(), 1),
        simultaneous=True,
        any_loss=True,
    ),
    "simultaneous setup, the first initiation of each is lost": SetupFault(
        _initiations, simultaneous=True, any_loss=True
    ),
    # This happens during a leader election. The target starts a handshake by itself meanwhile.
    "the answers come 300 ms late": SetupFault(answers_late_ms=300),
    "the answers come 600 ms late": SetupFault(answers_late_ms=600),
    "the answers come 1000 ms late": SetupFault(answers_late_ms=1000),
    "5 % of all packets are lost": SetupFault(loss_percent=5),
}
