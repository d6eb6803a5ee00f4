"""``wgmap trace``: checks each condition for a packet to reach an overlay address.

The servers know whether the destination is enrolled and registered. ``--from NAME`` also checks the
sending peer, and whether each of the two peers was notified about the other. ``--from SOCKET`` adds
the trace of an agent on this host, which knows the state of its tunnel. The gateway of a device at
either end measures the way to it, and a host tells whether its tunnels are relayed.
"""

import json
from collections.abc import Iterator
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from wgmap.cli.api_client import Client
from wgmap.cli.output import bad, bold, faint, good, warn
from wgmap.errors import ExitCode, NotFoundError, UnavailableError, WgmapError
from wgmap.net import unix
from wgmap.text import loads
from wgmap_cluster.cli.command import Report, tenant_option, with_client
from wgmap_cluster.cli.events import format_event, receive_events
from wgmap_cluster.cli.groups import fetch_group
from wgmap_cluster.cli.inspection import facts_of, inspect_peer
from wgmap_cluster.cli.mappings import eid_argument, resolve_eid
from wgmap_cluster.cli.peers import barrier_of, fetch_peer
from wgmap_cluster.cli.policies import describe_decision
from wgmap_cluster.cli.tables import Row, format_age, format_value

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.contacts import ContactsView, ContactView, NotificationView
    from wgmap_cluster.admin.api.inspection import InspectionView
    from wgmap_cluster.admin.api.mappings import ResolveView
    from wgmap_cluster.admin.api.peers import PeerDetailView, PeerView
    from wgmap_cluster.admin.api.policies import WhyView

AGENT_TIMEOUT_S = 30.0
MAX_AGENT_RESPONSE_BYTES = 1 << 20
MAX_EVENTS = 5


class Step(NamedTuple):
    """One check on a packet's path. The field names are the keys of the JSON output."""

    step: str
    ok: bool | None  # whether the packet gets past this step; None if that is unknown
    detail: str


@click.command()
@eid_argument
@click.option(
    "--from",
    "source",
    metavar="NAME|SOCKET",
    help="The sender: the name of a peer, or the path of an agent's socket on this host.",
)
@tenant_option
@with_client
def trace(client: Client, eid: str, source: str | None, tenant: str | None) -> Report:
    """Show why traffic to an address does or does not flow.

    The exit code is 1 if a packet would not arrive.
    """
    resolved = resolve_eid(client, eid, tenant)
    eid = resolved["eid"]
    tenant = resolved["tenant"]
    peer = resolved["peer"]
    steps = [
        _enrolment_step(client, resolved),
        _mapping_step(client, resolved),
        _quorum_step(resolved),
    ]
    contacts: ContactsView | None = None
    agent_trace: Row | None = None
    ends = [fetch_peer(client, resolved["owner"], tenant)] if resolved["owner"] else []
    if source is not None and "/" in source:
        agent_trace = _ask_agent(client, Path(source), eid)
    elif source is not None:
        sender = _fetch_source(client, source, tenant)
        steps.insert(0, _source_step(sender, tenant))
        ends.insert(0, sender)
        if peer is not None and steps[0].ok is not False:
            steps += _policy_steps(client, source, eid, tenant)
        # A tenant's token may not read the servers' notifications.
        is_notified = peer is not None and sender["kind"] == "host"
        if is_notified and client.get("/v1/whoami")["tenant"] is None:
            query = {"peer": source, "other": peer, "tenant": tenant}
            contacts = client.get("/v1/contacts", query)
            steps += _contact_steps(contacts, source, str(peer))
    inspections = list(filter(None, (inspect_peer(client, end, measure=True) for end in ends)))
    steps += (_inspection_step(view) for view in inspections if view["reported_by"])
    recent = receive_events(client, follow=False, subject=peer) if peer else ()
    events = [event for event in recent if (event["subject"], event["tenant"]) == (peer, tenant)]
    events = events[-MAX_EVENTS:]
    arrives = all(step.ok is not False for step in steps)
    if agent_trace is not None and not agent_trace["found"]:
        arrives = False
    value = {
        "eid": eid,
        "tenant": tenant,
        "found": arrives,
        "steps": [step._asdict() for step in steps],
        "peer": peer,
        "events": events,
        "agent": agent_trace,
        "contacts": contacts,
        "inspections": inspections,
    }
    text = _format_trace(eid, steps, events, agent_trace)
    return Report(value, text, ExitCode.OK if arrives else ExitCode.FAILED)


def _fetch_source(client: Client, name: str, tenant: str) -> "PeerDetailView":
    try:
        return fetch_peer(client, name, tenant)
    except NotFoundError:
        return fetch_peer(client, name)


def _source_step(peer: "PeerView", tenant: str) -> Step:
    name = peer["name"]
    if peer["state"] in {"revoked", "suspended"}:
        return Step("source", False, f"{name} is {peer['state']}")
    if barrier := barrier_of(peer):
        return Step("source", False, barrier)
    if peer["tenant"] != tenant:
        detail = f"{name} is in tenant {peer['tenant']}, which has addresses of its own"
        return Step("source", False, detail)
    if peer["kind"] == "group":
        return Step("source", None, f"the group {name}")
    if peer["kind"] == "host" and not peer["registered"]:
        return Step("source", False, f"{name} is not registered: its agent is not connected")
    return _presence_step("source", peer)


def _policy_steps(client: Client, source: str, eid: str, tenant: str) -> Iterator[Step]:
    """Yield the trace step with the ACL's verdict for any port, if the tenant has a policy.

    A destination prefix is judged by its first address.
    """
    query = {"source": source, "destination": ip_network(eid)[0], "tenant": tenant}
    try:
        view: WhyView = client.get("/v1/policy/why", query)
    except NotFoundError:  # A free address of a pool has a mapping, but no peer for rules to judge.
        return
    if view["has_policy"]:
        verdict, *reasons = describe_decision(view)
        detail = " ".join([verdict, *(f"({reason})" for reason in reasons)])
        yield Step("policy", view["allowed"], detail)


def _enrolment_step(client: Client, resolved: "ResolveView") -> Step:
    eid = resolved["eid"]
    query = {"search": eid, "limit": 1000, "tenant": resolved["tenant"]}
    matches: list[PeerView] = client.get("/v1/peers", query)
    owner = next((peer for peer in matches if peer["name"] == resolved["owner"]), None)
    if owner is not None and owner["state"] == "suspended":
        scope = "peer" if owner["suspended"] else "tenant"
        return Step("enrolled", False, f"{owner['name']} is suspended: wgmap {scope} resume")
    if barrier := owner and barrier_of(owner):
        return Step("enrolled", False, barrier)
    if owner is not None and not _is_free_in_pool(client, owner, eid):
        return _presence_step("enrolled", owner)
    matches = client.get("/v1/peers", query | {"state": "revoked"})
    revoked = ", ".join(peer["name"] for peer in matches)
    nobody = f"no device of {owner['name']} has {eid}" if owner else f"nobody may register {eid}"
    detail = f"it belonged to {revoked}, now revoked" if revoked else nobody
    return Step("enrolled", False, detail)


def _is_free_in_pool(client: Client, owner: "PeerView", eid: str) -> bool:
    """Return whether an address belongs to a group only because it lies in a pool for devices."""
    if owner["kind"] != "group":
        return False
    group = fetch_group(client, owner["name"], owner["tenant"])
    wanted = ip_network(eid)
    covering = {prefix for prefix in group["prefixes"] if ip_network(prefix).overlaps(wanted)}
    return covering <= set(group["pools"])


def _presence_step(step: str, peer: "PeerView") -> Step:
    """Return the trace step that checks whether a peer is online.

    An offline peer fails it. A peer that was never seen does not, as it may have just connected.
    """
    name = peer["name"]
    if peer["kind"] == "group":
        return Step(step, True, f"the group {name}")
    if peer["last_seen"] is None:
        return Step(step, True if peer["kind"] == "host" else None, f"{name}, never seen")
    if peer["online"]:
        return Step(step, True, f"{name}, online")
    return Step(step, False, f"{name} is offline, last seen {format_age(peer['last_seen'])} ago")


def _inspection_step(view: "InspectionView") -> Step:
    """Return the trace step with what a host's agent or a device's gateway sees now.

    A problem does not fail it: a lossy line or a relay still delivers packets, and a device may
    ignore pings.
    """
    step = "tunnels" if view["connected"] is None else "device"
    facts = ", ".join(f"{title} {text}" for title, text in facts_of(view).items())
    detail = "; ".join([f"{view['name']}: {facts.removeprefix('tunnels ')}", *view["problems"]])
    return Step(step, None if view["problems"] or view["connected"] is False else True, detail)


def _mapping_step(client: Client, view: "ResolveView") -> Step:
    if not view["found"]:
        name = view["peer"]
        if name and fetch_peer(client, name, view["tenant"])["kind"] == "group":
            return Step("mapping", False, f"none: no member holds the group {name}")
        return Step("mapping", False, "none: its agent is not registered, or expired")
    endpoints = format_value("endpoints", view["endpoints"])
    detail = f"{view['prefix']} of {view['peer']}, version {view['version']}, at {endpoints}"
    return Step("mapping", bool(view["endpoints"]), detail)


def _quorum_step(view: "ResolveView") -> Step:
    if view["authoritative"]:
        return Step("quorum", True, "confirmed by a quorum")
    # Packets also flow without a quorum, so this step does not fail.
    return Step("quorum", None, "no quorum confirms it: it may be out of date")


def _contact_steps(view: "ContactsView", source: str, peer: str) -> Iterator[Step]:
    """Return the trace steps that show which servers notified each peer about the other."""
    contacts = {(row["peer"], row["notified_about"]): row for row in view["contacts"]}
    unreachable = ", ".join(view["unreachable_servers"])
    suffix = f" (no response from {unreachable})" if unreachable else ""
    for step, agent, subject in (("lookup", source, peer), ("notification", peer, source)):
        contact = contacts.get((agent, subject))
        detail = _describe_contact(agent, subject, contact) + suffix
        yield Step(step, _has_arrived(contact), detail)


def _has_arrived(contact: "ContactView | None") -> bool | None:
    """Return whether a notification has reached an agent; None if it is pending or was not sent.

    A server asks for an acknowledgement as soon as the initiator repeats its lookup. So one that
    was only sent has arrived, as far as the initiator can tell.
    """
    if contact is None:
        return None
    states = {notification["state"] for notification in contact["notifications"]}
    if states <= {"pending", "timed_out"}:
        return False if states == {"timed_out"} else None
    return True


def _describe_contact(agent: str, subject: str, contact: "ContactView | None") -> str:
    if contact is None:
        reason = "nothing was sent, or no lookup arrived"
        return f"no server notified {agent} about {subject} within the TTL: {reason}"
    servers = ", ".join(map(_describe_notification, contact["notifications"]))
    return f"{agent} was notified about {subject} by {servers}"


def _describe_notification(view: "NotificationView") -> str:
    suffixes = {"pending": ", not acknowledged yet", "timed_out": ", never acknowledged"}
    return f"{view['server']} {view['age_s']:.1f} s ago{suffixes.get(view['state'], '')}"


def _ask_agent(client: Client, path: Path, eid: str) -> Any:
    """Send the request of ``wgmap-agent trace`` to an agent's socket. Raises WgmapError."""
    client.progress.say(f"waiting for the agent at {path}")
    try:
        with unix.connect(path, AGENT_TIMEOUT_S) as agent, agent.makefile("rb") as file:
            agent.sendall(json.dumps({"op": "trace", "eid": eid}).encode() + b"\n")
            response = loads(file.readline(MAX_AGENT_RESPONSE_BYTES))
    except (OSError, ValueError) as error:
        advice = f"if it is on another host, run wgmap-agent trace {eid} there"
        raise UnavailableError(f"no agent answers at {path}: {error}; {advice}") from error
    if "error" in response:
        raise WgmapError(f"the agent: {response['error']}")
    return response["ok"]


def _format_trace(eid: str, steps: list[Step], events: list[Row], agent_trace: Row | None) -> str:
    lines = [bold(f"servers: {eid}"), *map(_format_step, steps)]
    lines += [f"  {faint(format_event(event))}" for event in events]
    if agent_trace is not None:
        agent_steps = [Step(row["step"], row["ok"], row["detail"]) for row in agent_trace["steps"]]
        lines += [bold("agent"), *map(_format_step, agent_steps)]
    return "\n".join(lines)


def _format_step(step: Step) -> str:
    marks = {True: good("ok  "), False: bad("STOP"), None: warn("?   ")}
    return f"  {marks[step.ok]} {step.step}: {step.detail}"
