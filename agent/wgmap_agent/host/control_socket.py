"""The local socket of ``wgmap-agent status`` and its like.

A unix stream socket, 0600. A request is one line of JSON (``{"op": "status"}``), the answer is one
line too: ``{"ok": ...}`` or ``{"error": TEXT, "code": EXIT-CODE}``; then it is closed.
"""

import asyncio
import ipaddress
import json
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import TypeAlias

from wgmap import __version__
from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.daemon.stream_server import StreamServer
from wgmap.errors import ConfigError, UnavailableError, WgmapError
from wgmap.net import unix
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.lookups import CONTACT, REFRESH, Trace
from wgmap_agent.core.types import PeerStatus
from wgmap_agent.host import control_client
from wgmap_agent.host.control_client import Json
from wgmap_agent.host.service import Service

MAX_REQUEST = 4096  # bytes
MAX_CLIENTS = 16  # more are closed at once
REQUEST_S = 2.0  # a client that is slower than this is closed
RESOLVE_S = 12.0  # longer than lookups are repeated
TRACE_S = 2.0  # servers report within 1.6 s
POLL_S = 0.005
TRACED = "name", "answered_s", "authoritative", "index", "notified_s", "acknowledged_s"
_STATES = {
    "idle": "the next packet starts a handshake",
    "pending": "the handshake is in progress",
    "up": "packets go through it",
    "silent": "packets are sent and nothing comes back",
}
Step: TypeAlias = tuple[str, bool, str]  # of a trace: its name, whether packets get past it, why

log = Log("agent.operator")


class ControlSocket:
    """Answers requests, also while the agent waits for something that it needs."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._path = service.config.agent.socket
        self._server = StreamServer(self._serve, MAX_CLIENTS, MAX_REQUEST, log)

    async def start(self) -> None:
        """Listen; raises ConflictError where another agent does, ConfigError."""
        await self._server.start(unix.listen(self._path))

    async def close(self) -> None:
        """Stop listening."""
        await self._server.close()
        self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with asyncio.timeout(REQUEST_S):
            line = await reader.readline()
        try:
            answer: Json = {"ok": await self._answer(control_client.parse(line))}
        except WgmapError as error:
            answer = {"error": str(error), "code": int(error.exit_code)}
        writer.write(json.dumps(answer, default=str).encode() + b"\n")
        async with asyncio.timeout(REQUEST_S):
            await writer.drain()

    async def _answer(self, request: Json) -> Json:
        match request.get("op"):
            case "status":
                return {"version": __version__, **asdict(self._service.status())}
            case "resolve" | "trace" | "forget" as op:
                about = {"resolve": self._resolve, "trace": self._trace, "forget": self._forget}
                return await about[op](await self._eid(request))
            case "rotate":
                return {"key": (await self._service.rotate()).public}
            case "stop":
                self._service.stop()
                return await asyncio.Future()  # without an answer: the connection ends with us
            case other:
                raise ConfigError(f"{other!r} is no request")

    async def _eid(self, request: Json) -> IPAddress:
        """Return the address that is asked for, also by the name of a peer."""
        given = str(request.get("eid"))
        try:
            return ipaddress.ip_address(given)
        except ValueError:
            found = await self._service.running().names.address(given)
        if found is None:
            raise ConfigError(f"{given!r} is not an address or the name of a peer")
        return found

    async def _forget(self, eid: IPAddress) -> Json:
        """Remove the tunnel of an address; it is gone from the device when this returns."""
        loop = self._service.running()
        found = loop.agent.peer(now(), eid) is not None
        loop.agent.forget(now(), eid)
        loop.flush()
        await loop.apply()
        return {"eid": eid, "found": found}

    async def _resolve(self, eid: IPAddress) -> Json:
        who = self._service.running().agent.identity
        if not any(eid in prefix for prefix in who.overlay):
            raise ConfigError(f"{eid} is not inside the overlay")
        end = now() + RESOLVE_S
        while True:
            traces = await self._ask(eid, REFRESH)
            if now() > end or any(one.records for one in traces):
                return {"instance": who.instance, **_mapping(eid, traces)}

    async def _trace(self, eid: IPAddress) -> Json:
        """Follow a packet to an address, step by step, to where it stops."""
        who = self._service.running().agent.identity
        own = [prefix for prefix in who.prefixes if eid in prefix]
        inside = [prefix for prefix in who.overlay if eid in prefix]
        traces: tuple[Trace, ...] = ()
        if own:
            steps = [("overlay", False, f"{own[0]} is this host's own")]
        elif not inside:
            steps = [("overlay", False, "not inside the overlay")]
        else:
            traces = await self._ask(eid, CONTACT)
            steps = [("overlay", True, f"in {inside[0]}"), _mapping_step(eid, traces)]
            steps += _tunnel_steps(self._service.running().agent.peer(now(), eid))
        return {
            "eid": eid,
            "found": all(is_passed for _, is_passed, _ in steps),
            "steps": [dict(zip(("step", "ok", "detail"), one, strict=True)) for one in steps],
            "servers": [{name: getattr(one, name) for name in TRACED} for one in traces],
        }

    async def _ask(self, eid: IPAddress, why: int) -> tuple[Trace, ...]:
        """Ask all map servers for an address, and wait for their answers, but not for long."""
        loop, end = self._service.running(), now() + TRACE_S
        traces = loop.agent.trace(now(), eid, why)
        loop.flush()
        while now() < end and not all(one.index is not None for one in traces):
            if why == REFRESH and any(one.authoritative for one in traces):
                break
            await asyncio.sleep(POLL_S)
        return traces


def _mapping(eid: IPAddress, traces: Iterable[Trace]) -> Json:
    """Describe the best of what map servers say of an address; raises UnavailableError."""
    answers = [
        # Only the first records of an answer have all endpoints.
        (bool(trace.authoritative), replace(record, locators=trace.records[0].locators))
        for trace in traces
        for record in trace.records
    ]
    covering = [one for one in answers if eid in one[1].eid.prefix]
    if not covering:
        raise UnavailableError("no map server answers")
    is_sure, record = max(covering, key=lambda one: (one[0], one[1].eid.prefix.prefixlen))
    found = bool(record.locators and record.ttl_minutes)
    return {
        "eid": record.eid.prefix,
        "found": found,
        "authoritative": is_sure,
        "version": record.version if found else None,
        "ttl_s": record.ttl_minutes * 60,
        "key": next((PublicKey(one.key) for one in record.locators if one.key), None),
        "endpoints": [
            {name: getattr(one, name) for name in ("address", "port", "priority", "weight")}
            for one in record.locators
        ],
    }


def _mapping_step(eid: IPAddress, traces: Iterable[Trace]) -> Step:
    try:
        answer = _mapping(eid, traces)
    except UnavailableError as error:
        return "mapping", False, str(error)
    sure = control_client.describe_authority(answer)
    if not answer["found"]:
        return "mapping", False, f"there is none ({sure})"
    at = ", ".join(f"{one['address']} port {one['port']}" for one in answer["endpoints"])
    return "mapping", True, f"{answer['eid']}: {answer['key']} at {at} ({sure})"


def _tunnel_steps(peer: PeerStatus | None) -> list[Step]:
    if peer is None:
        return [("tunnel", True, "none yet: the first packet sets it up")]
    age = peer.last_handshake_s
    handshake = "no handshake yet" if age is None else f"last handshake {age:.0f} s ago"
    traffic = f"{peer.rx or 0} bytes received, {peer.tx or 0} sent"
    tunnel = f"{peer.state}: {_STATES[peer.state]}; {handshake}, {traffic}"
    return [
        ("peer", True, f"{peer.key} at {peer.endpoint or 'an unknown endpoint'}"),
        ("tunnel", peer.state != "silent", tunnel),
    ]
