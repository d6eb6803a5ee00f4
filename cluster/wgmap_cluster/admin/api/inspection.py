"""What a host's agent, or a device's gateway, sees now (``wgmap.protocol.inspection``).

The answer is the tenant's own word: its host or its own gateway may lie.
"""

import asyncio
import secrets
from collections.abc import Iterator
from ipaddress import ip_address
from statistics import median
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.config import NameField
from wgmap.errors import ConfigError
from wgmap.protocol.devices import is_same_place
from wgmap.protocol.inspection import (
    Answer,
    DeviceAnswer,
    DeviceQuestion,
    HostAnswer,
    HostQuestion,
    Pings,
    Question,
    Sighting,
)
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Peer, Role, Unlock
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import InspectionQuery, InspectionReply
from wgmap_cluster.stream.notes import ClusterTime, connected_notes

PINGS = 20
# Between the queries for an answer. The first three go only to this server's own responder.
PAUSES_S = (0.01, 0.05, 0.2, 0.25, 0.5, 0.5)
OWN_QUERIES = 3
PING_WAIT_S = 3.0  # in addition; a gateway sends for one second, and waits one more
PING_POLL_S = 0.25
LOSSY_PERCENT = 10  # From here on, TCP crawls and calls break up.

Measure: TypeAlias = Annotated[
    bool, Field(description=f"Let a device's gateway send it {PINGS} pings, which takes 2 s.")
]


class PingView(TypedDict):
    """The result of a gateway's pings to a device."""

    sent: int
    lost: int
    median_ms: float | None  # of the round trips; null if none came back
    max_ms: float | None


class InspectionView(TypedDict):
    """A peer's present state. A value is null if it is unknown, or is for another kind of peer."""

    name: str
    tenant: str
    reported_by: str | None  # the host, or the device's gateway; null if that did not answer
    problems: list[str]  # each with its likely cause
    connected: bool | None  # whether the device has a session
    endpoint: str | None  # its last one
    handshake_age_s: float | None
    bytes_in: int | None  # from the device, since the gateway's agent has started
    bytes_out: int | None
    ping: PingView | None
    tunnels: int | None  # of the host, that are up
    relayed: int | None  # those of them that a map server carries
    relayed_peers: list[str]  # the first of those


class Inspection:
    """The handler of /v1/peers/{name}/inspection."""

    def __init__(
        self, server_name: str, machine: Machine, log: OperatorsLog, responders: Responders
    ) -> None:
        self._name = server_name
        self._machine = machine
        self._log = log
        self._time = ClusterTime(log)
        self._responders = responders

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/peers/{name}/inspection", self.inspect_peer, Role.READ)]

    async def inspect_peer(
        self,
        name: NameField,
        tenant: TenantRef | None = None,
        measure: Measure = False,
        caller: Caller = ROOT,
    ) -> InspectionView:
        """Ask a host's agent for its tunnels, or a device's gateway for the device's state.

        It waits up to 1.5 s for an agent that does not answer.
        """
        state = self._machine.state
        peer = caller.find_peer(state, name, tenant)
        if peer.spec.as_group is not None:
            raise ConfigError(f"{peer.name} is a group; see wgmap group show")
        agent = _agent_for(state, peer)
        nonce = secrets.randbits(63)
        view = _unknown(peer.name, state.tenant_label(peer.tenant))
        if agent is None:
            return view
        if peer.spec.is_device:
            is_locked = peer.spec.owner and not peer.unlock_at(self._time.unix_time())
            pings = PINGS if measure and not is_locked else 0
            question: Question = DeviceQuestion(nonce, peer.spec.device_key, peer.name, pings)
        else:
            question = HostQuestion(nonce)
        answer = await self._ask(agent, question, caller)
        if isinstance(answer, DeviceAnswer) and peer.spec.is_device:
            view = _with_device(view, answer)
            view["problems"] += _unlock_problems(peer.unlock_at(self._time.unix_time()), answer)
            return {**view, "reported_by": agent.name}
        if isinstance(answer, HostAnswer) and peer.spec.is_host:
            return {**_with_host(view, answer, state, peer), "reported_by": agent.name}
        return view

    async def ask_gateway(self, device: Peer, caller: Caller) -> DeviceAnswer | None:
        """Return what a device's gateway sees now, or None if that does not answer."""
        agent = _agent_for(self._machine.state, device)
        question = DeviceQuestion(secrets.randbits(63), device.spec.device_key, device.name, 0)
        answer = await self._ask(agent, question, caller) if agent else None
        return answer if isinstance(answer, DeviceAnswer) else None

    async def _ask(self, agent: Peer, question: Question, caller: Caller) -> Answer | None:
        query = InspectionQuery(0, agent.number, question)
        pauses = [0.0, *PAUSES_S]
        if isinstance(question, DeviceQuestion) and question.pings:
            pauses += [PING_POLL_S] * int(PING_WAIT_S / PING_POLL_S)
        deadline = now() + sum(pauses) + 1  # Each query waits for a server that hangs.
        for count, pause_s in enumerate(pauses):
            await asyncio.sleep(pause_s)
            others = connected_notes(self._log.status()) if count > OWN_QUERIES else {}
            servers = [self._name, *others]
            replies = await self._responders.ask(caller.tenant, servers, query, InspectionReply)
            answers = (reply.answer for reply in replies.values())
            if (answer := next(filter(None, answers), None)) or now() >= deadline:
                return answer
        return None


def _agent_for(state: State, peer: Peer) -> Peer | None:
    """Return the host that can tell a peer's state, if it may be running."""
    if peer.revoked or state.is_suspended(peer.tenant):
        return None
    if peer.spec.is_device:
        group = state.group_of(peer)
        return state.online_holder(group) if group else None
    is_running = peer.is_active and state.mappings_of(peer.number) and peer.control_key
    return peer if is_running and state.is_online(peer.number) is not False else None


def _unknown(name: str, tenant: str) -> InspectionView:
    return {
        "name": name,
        "tenant": tenant,
        "reported_by": None,
        "problems": [],
        "connected": None,
        "endpoint": None,
        "handshake_age_s": None,
        "bytes_in": None,
        "bytes_out": None,
        "ping": None,
        "tunnels": None,
        "relayed": None,
        "relayed_peers": [],
    }


def _with_host(
    view: InspectionView, answer: HostAnswer, state: State, host: Peer
) -> InspectionView:
    holders = (each for key in answer.relayed_keys for each in state.data_keys.get(key, ()))
    peers = filter(None, map(state.peers.get, holders))
    names = sorted({peer.name for peer in peers if peer.tenant == host.tenant})
    problems = []
    if answer.relayed:
        problems.append(
            f"{answer.relayed} of its {answer.tunnels} tunnels pass a map server's relay, which is"
            f" slower ({', '.join(names) or 'to former peers'}): a NAT or a firewall at one end"
            " allows no direct path"
        )
    return {
        **view,
        "problems": problems,
        "tunnels": answer.tunnels,
        "relayed": answer.relayed,
        "relayed_peers": names,
    }


def _with_device(view: InspectionView, answer: DeviceAnswer) -> InspectionView:
    handshake = answer.handshake
    ping = _ping_view(answer.pings) if answer.pings else None
    return {
        **view,
        "problems": [*_handshake_problems(answer), *_ping_problems(ping)],
        "connected": answer.is_connected,
        "endpoint": _endpoint(handshake) if handshake else None,
        "handshake_age_s": round(handshake.age_s, 1) if handshake else None,
        "bytes_in": answer.bytes_in,
        "bytes_out": answer.bytes_out,
        "ping": ping,
    }


def _handshake_problems(answer: DeviceAnswer) -> Iterator[str]:
    if answer.failing:
        cause = (
            "its line PresharedKey differs from the gateway's"
            if answer.has_preshared_key
            else "its file has a line PresharedKey, and the gateway has none for it"
        )
        yield (
            f"its handshakes arrive, {_last(answer.failing)}, but none completes: {cause}, or a"
            " firewall drops the gateway's answers"
        )
    if answer.refused and answer.is_former_key:
        yield f"its replaced key still tries, {_last(answer.refused)}: install the new file there"
    elif answer.refused:
        yield f"its handshakes arrive, {_last(answer.refused)}, but the gateway may not admit it"
    if answer.other_place and answer.handshake:
        yield (
            f"it alternates between {_endpoint(answer.handshake)} and"
            f" {_endpoint(answer.other_place)}, last {answer.other_place.age_s:.0f} s ago: its file"
            " is used in two places, or it switches between two uplinks"
        )
    if answer.strangers and not (answer.is_connected or answer.failing or answer.refused):
        places = "; ".join(map(_last, answer.strangers))
        yield f"the gateway gets handshakes with unknown keys, as of a replaced file: {places}"


def source_of(answer: DeviceAnswer | None) -> bytes | None:
    """Return the packed address from which a device is connected, if it is."""
    return (
        answer.source if answer and answer.is_connected and len(answer.source) in (4, 16) else None
    )


def _unlock_problems(unlock: Unlock | None, answer: DeviceAnswer) -> Iterator[str]:
    source = source_of(answer)
    if unlock and source and not is_same_place(source, unlock.address):
        yield (
            f"it is unlocked for {ip_address(unlock.address)}, but connects from"
            f" {ip_address(source)}: unlock it again, if that is where its owner is"
        )


def _ping_problems(ping: PingView | None) -> Iterator[str]:
    if ping is None:
        return
    if ping["lost"] == ping["sent"]:
        yield "it answers no ping: its line is cut, or its own firewall drops pings"
    elif 100 * ping["lost"] >= LOSSY_PERCENT * ping["sent"]:
        yield f"{ping['lost']} of {ping['sent']} pings are lost: its line or Wi-Fi loses packets"


def _ping_view(pings: Pings) -> PingView:
    delays_ms = [1000 * delay_s for delay_s in pings.delays_s[: pings.sent]]
    return {
        "sent": pings.sent,
        "lost": pings.sent - len(delays_ms),
        "median_ms": round(median(delays_ms), 1) if delays_ms else None,
        "max_ms": round(max(delays_ms), 1) if delays_ms else None,
    }


def _last(sighting: Sighting) -> str:
    return f"from {_endpoint(sighting)}, {sighting.age_s:.0f} s ago"


def _endpoint(sighting: Sighting) -> str:
    try:
        return str(Endpoint(ip_address(sighting.address), sighting.port))
    except ValueError:
        return "an invalid address"
