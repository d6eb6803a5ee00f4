"""``wgmap trace EID``: the way of a packet as the servers see it, to where it stops.

With ``--from NAME`` it is a packet of that peer: is it there, and was it notified of the
destination, and the destination of it? With ``--from SOCKET`` the agent of this machine is asked:
what it did, and what it has installed.
"""

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

from wgmap.cli.output import bad, bold, faint, good, warn
from wgmap.errors import ExitCode, UnavailableError, WgmapError
from wgmap.net import unix
from wgmap_cluster.cli import texts
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.commands import Report, find, lines

if TYPE_CHECKING:
    from wgmap_cluster.admin.contacts import ContactsView, ContactView, NotificationView
    from wgmap_cluster.admin.views import PeerDetailView, PeerView, ResolveView

ANSWER_S = 30.0
MAX_ANSWER = 1 << 20
EVENTS = 5


class Step(NamedTuple):
    """What was looked at, whether a packet gets past it (None: not known), and what was seen."""

    step: str
    ok: bool | None
    detail: str


def trace(client: Client, options: argparse.Namespace) -> Report:
    """Follow an EID; FAILED where a packet would stop."""
    find(client, options)
    source: str | None = options.source
    where = {"instance": options.instance}
    resolved: ResolveView = client.get("/v1/resolve", {"eid": options.eid, **where})
    eid = resolved["eid"]
    owners: list[PeerView] = client.get("/v1/peers", {"search": eid, "limit": 1000, **where})
    peer = resolved["peer"]
    steps = [_enrolled(eid, peer, owners), _mapping(resolved), _fresh(resolved)]
    contacts: ContactsView | None = None
    agent: Any = None
    if source is not None and "/" in source:
        agent = _ask(client, Path(source), eid)
    elif source is not None:
        steps.insert(0, _source(client, source, options.instance))
        if peer is not None:
            contacts = client.get("/v1/contacts", {"peer": source, "other": peer})
            steps += _contact_steps(contacts, source, peer)
    events = [one for one in lines(client.receive("/v1/events")) if one["subject"] == peer]
    found = all(step.ok is not False for step in steps) and (agent is None or agent["found"])
    value = {
        "eid": eid,
        "instance": options.instance,
        "found": found,
        "steps": [step._asdict() for step in steps],
        "peer": peer,
        "events": events[-EVENTS:],
        "agent": agent,
        "contacts": contacts,
    }
    written = [bold(f"servers: {eid}"), *map(_line, steps)]
    written += [f"  {faint(texts.event(event))}" for event in events[-EVENTS:]]
    if agent is not None:
        own = [Step(one["step"], one["ok"], one["detail"]) for one in agent["steps"]]
        written += [bold("agent"), *map(_line, own)]
    return Report(value, "\n".join(written), ExitCode.OK if found else ExitCode.FAILED)


def _source(client: Client, name: str, instance: int) -> Step:
    """Look at who sends; raises WgmapError where there is no peer of that name."""
    view: PeerDetailView = client.get(f"/v1/peers/{quote(name, safe='')}")
    if view["revoked"]:
        return Step("source", False, f"{name} is revoked")
    if view["instance"] != instance:
        detail = f"{name} is in instance {view['instance']}, which has addresses of its own"
        return Step("source", False, detail)
    if not view["registered"]:
        return Step("source", False, f"{name} is not registered: its agent is not connected")
    return Step("source", True, _seen(view))


def _enrolled(eid: str, peer: str | None, owners: "list[PeerView]") -> Step:
    live = next((one for one in owners if one["name"] == peer), None)
    if live is not None:
        return Step("enrolled", True, _seen(live))
    revoked = ", ".join(one["name"] for one in owners if one["revoked"])
    detail = f"it belonged to {revoked}, now revoked" if revoked else f"nobody may register {eid}"
    return Step("enrolled", False, detail)


def _seen(view: "PeerView") -> str:
    seen_s = view["last_seen_s"]
    when = "never seen" if seen_s is None else f"seen {texts.duration(seen_s)} ago"
    return f"{view['name']}, {when}"


def _mapping(view: "ResolveView") -> Step:
    if not view["found"]:
        return Step("mapping", False, "none: its agent is not registered, or expired")
    places = texts.value("endpoints", view["endpoints"])
    detail = f"{view['prefix']} of {view['peer']}, version {view['version']}, at {places}"
    return Step("mapping", bool(view["endpoints"]), detail)


def _fresh(view: "ResolveView") -> Step:
    if view["authoritative"]:
        return Step("quorum", True, "confirmed by a quorum")
    # Packets flow without one.
    return Step("quorum", None, "no quorum confirms it: it may be out of date")


def _contact_steps(view: "ContactsView", source: str, peer: str) -> Iterator[Step]:
    """Show which servers notified each of the two peers about the other."""
    known = {(one["peer"], one["notified_about"]): one for one in view["contacts"]}
    silent = ", ".join(view["unreachable_servers"])
    unknown = f" (no response from {silent})" if silent else ""
    for step, agent, subject in (("lookup", source, peer), ("notification", peer, source)):
        contact = known.get((agent, subject))
        yield Step(step, _is_acknowledged(contact), _notified_by(agent, subject, contact) + unknown)


def _is_acknowledged(contact: "ContactView | None") -> bool | None:
    """Return whether the agent acknowledged; None: pending, or not notified within the TTL."""
    states = {one["state"] for one in contact["notifications"]} if contact is not None else set()
    if "acknowledged" in states:
        return True
    return False if states == {"timed_out"} else None


def _notified_by(agent: str, subject: str, contact: "ContactView | None") -> str:
    if contact is None:
        why = "nothing was sent, or no lookup arrived"
        return f"no server notified {agent} about {subject} within the TTL: {why}"
    servers = ", ".join(map(_server, contact["notifications"]))
    return f"{agent} was notified about {subject} by {servers}"


def _server(view: "NotificationView") -> str:
    suffixes = {"pending": ", not acknowledged yet", "timed_out": ", never acknowledged"}
    return f"{view['server']} {view['age_s']:.1f} s ago{suffixes.get(view['state'], '')}"


def _ask(client: Client, path: Path, eid: str) -> Any:
    """Ask the agent on this machine, as ``wgmap-agent trace`` does; raises WgmapError."""
    client.progress.say(f"waiting for the agent at {path}")
    try:
        with unix.connect(path, ANSWER_S) as agent, agent.makefile("rb") as file:
            agent.sendall(json.dumps({"op": "trace", "eid": eid}).encode() + b"\n")
            answer = json.loads(file.readline(MAX_ANSWER))
    except (OSError, ValueError) as error:
        msg = f"no agent answers at {path}: {error} (elsewhere: wgmap-agent trace {eid})"
        raise UnavailableError(msg) from error
    if "error" in answer:
        raise WgmapError(f"the agent: {answer['error']}")
    return answer["ok"]


def _line(step: Step) -> str:
    mark = warn("?   ") if step.ok is None else good("ok  ") if step.ok else bad("STOP")
    return f"  {mark} {step.step}: {step.detail}"
