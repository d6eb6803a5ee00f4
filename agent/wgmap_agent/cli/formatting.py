"""Formats the answers of a running agent for people."""

import ipaddress
from collections import Counter
from collections.abc import Callable
from typing import TypeAlias

from wgmap.addresses import Endpoint
from wgmap.cli.output import aligned, bold
from wgmap.cli.status import head
from wgmap_agent.host.control_client import Json

Writer: TypeAlias = Callable[[Json], str]
PEERS = 6  # rows of `status`
ORDER = "silent", "pending", "up", "idle"  # of those rows, by state
_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")


def keys(answer: Json) -> str:
    """Write public keys as ``wgmap peer add`` takes them."""
    return "\n".join(f'{name} = "{key}"' for name, key in answer.items())


def status(answer: Json) -> str:
    """Write the answer to ``status`` on one screen: peers in trouble first, then the busiest."""
    peers = sorted(answer["peers"], key=lambda one: (ORDER.index(one["state"]), -_bytes(one)))
    parts = [_head(answer)]
    if answer["servers"]:
        titles = "SERVER", "ROUND TRIP", "LAST RESPONSE"
        parts.append(aligned([[*map(bold, titles)], *map(_server_row, answer["servers"])]))
    if peers:
        columns = "PEER", "STATE", "PATH", "TRANSFER"
        parts.append(aligned([[*map(bold, columns)], *map(_peer_row, peers[:PEERS])]))
    if len(peers) > PEERS:
        parts[-1] += f"\nand {len(peers) - PEERS} more: --all lists all peers"
    return "\n\n".join(parts)


def _head(answer: Json) -> str:
    problems = [*answer["problems"]]
    if not answer["registered"] and not problems:
        what = "no map server has acknowledged this host"
        problems.append({"what": what, "fix": "run wgmap-agent doctor"})
    if unconfirmed := answer["counters"].get("now.unconfirmed_peers"):
        what = f"no quorum confirms {unconfirmed} of its peers"
        problems.append({"what": what, "fix": "run wgmap status on a map server"})
    if problems:
        state = "degraded" if answer["registered"] else "not registered"
        return head(state, problems[0]["what"], problems)
    counts = Counter(one["state"] for one in answer["peers"])
    tunnels = ", ".join(f"{counts[state]} {state}" for state in ORDER if counts[state])
    return head("healthy", f"registered; tunnels: {tunnels or 'none'}", ())


def _server_row(server: Json) -> list[str]:
    rtt = "-" if server["rtt_ms"] is None else f"{server['rtt_ms']:.1f} ms"
    return [server["name"], rtt, _ago(server["last_response_s"])]


def _peer_row(peer: Json) -> list[str]:
    path = peer["endpoint"] if peer["path"] == "direct" else peer["path"]
    return [next(iter(peer["eids"]), "-"), peer["state"], path or "-", _size(_bytes(peer))]


def _bytes(peer: Json) -> int:
    return (peer["rx"] or 0) + (peer["tx"] or 0)


def full_status(answer: Json) -> str:
    """Write the answer to ``status --all``, in the style of ``wg show``."""
    lines = [f"version: {answer['version']}"]
    for one in answer["problems"]:
        lines += ["", f"problem: {one['what']}"]
        lines += [f"  since: {_ago(one['since_s'])}", f"  fix: {one['fix']}"]
    for one in answer["servers"]:
        lines += ["", f"server: {one['name']}", f"  control: {one['control']}"]
        if one["preferred"]:
            lines.append("  preferred: yes")
        if one["rtt_ms"] is not None:
            lines.append(f"  round trip: {one['rtt_ms']:.1f} ms")
        lines.append(f"  last response: {_ago(one['last_response_s'])}")
    for one in answer["peers"]:
        lines += ["", f"peer: {one['key']}"]
        lines.append(f"  endpoint: {one['endpoint'] or '(none)'} ({one['path']})")
        lines.append(f"  allowed ips: {', '.join(one['eids']) or '(none)'}")
        if one["last_handshake_s"] is not None:
            lines.append(f"  latest handshake: {_ago(one['last_handshake_s'])}")
        if one["rx"] is not None and one["tx"] is not None:
            lines.append(f"  transfer: {_size(one['rx'])} received, {_size(one['tx'])} sent")
        lines.append(f"  state: {one['state']}")
    return f"{_head(answer)}\n\n{_text(lines)}"


def resolve(answer: Json) -> str:
    """Write the answer to ``resolve``."""
    sure = authority(answer)
    if not answer["found"]:
        return f"{answer['eid']}: no mapping ({sure})"
    lines = [f"overlay address: {answer['eid']}", f"  key: {answer['key']}"]
    lines += [f"  version: {answer['version']} ({sure})", f"  ttl: {duration(answer['ttl_s'])}"]
    for one in answer["endpoints"]:
        place = Endpoint(ipaddress.ip_address(one["address"]), one["port"])
        lines.append(f"  endpoint: {place} priority {one['priority']}")
    return _text(lines)


def trace(answer: Json) -> str:
    """Write the answer to ``trace``."""
    lines = [f"overlay address: {answer['eid']}"]
    for one in answer["steps"]:
        lines += [f"  {'ok  ' if one['ok'] else 'STOP'} {one['step']}: {one['detail']}"]
    for one in answer["servers"]:
        lines += [f"  server {one['name']}: {_traced(one)}"]
    return _text(lines)


def forget(answer: Json) -> str:
    """Write the answer to ``forget``."""
    return f"{answer['eid']}: {'removed' if answer['found'] else 'no tunnel'}"


def rotate(answer: Json) -> str:
    """Write the answer to ``rotate-key``."""
    return f"the new data key is {answer['key']}"


def authority(answer: Json) -> str:
    """Say how sure a map server's answer is."""
    return "authoritative" if answer["authoritative"] else "not confirmed by a quorum"


def duration(seconds: float) -> str:
    """Write seconds as WireGuard's tools do: ``1 hour, 2 minutes, 3 seconds``."""
    left, parts = int(seconds), []
    for unit, size in (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1)):
        number, left = divmod(left, size)
        if number:
            parts.append(f"{number} {unit}{'s' if number > 1 else ''}")
    return ", ".join(parts) or "0 seconds"


def _traced(server: Json) -> str:
    """Write what one server made of a lookup."""
    if server["answered_s"] is None:
        return "no response"
    parts = [f"answered after {server['answered_s'] * 1e3:.2f} ms ({authority(server)})"]
    if server["index"] is not None:
        parts.append(f"log index {server['index']}")
    if server["notified_s"] is not None:
        parts.append(f"notified the peer after {server['notified_s'] * 1e3:.2f} ms")
    if server["acknowledged_s"] is not None:
        parts.append(f"which acknowledged after {server['acknowledged_s'] * 1e3:.2f} ms")
    return ", ".join(parts)


def _text(lines: list[str]) -> str:
    """Join lines; the text before a colon is bold."""
    parts = (line.partition(":") for line in lines)
    return "\n".join(bold(name) + colon + value if name else "" for name, colon, value in parts)


def _ago(seconds: float | None) -> str:
    return "never" if seconds is None else f"{duration(seconds)} ago"


def _size(number: int) -> str:
    """Write bytes as WireGuard's tools do: ``1.21 KiB``."""
    power = max(0, number.bit_length() - 1) // 10
    return f"{number / 1024**power:.2f} {_UNITS[power]}" if power else f"{number} B"
