"""``wgmap-agent doctor``: what is wrong with this host, and what to do.

WireGuard is silent about why it is. A probe of a map server's port (``wgmap.protocol.nat_probe``)
is not: it tells a host whose key is not known from one whose UDP is blocked, and has the server's
time.
"""

import os
import secrets
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import asdict
from functools import partial
from itertools import islice
from pathlib import Path

import dns.message
import dns.query
from dns.exception import DNSException
from dns.rdatatype import A

from wgmap.cli.checks import Finding, exit_code, failed, passed, warned
from wgmap.errors import ExitCode, UnavailableError, WgmapError
from wgmap.lisp.codec import MAX_DATAGRAM
from wgmap.lisp.records import DEFAULT_PORT
from wgmap.net import sysctl
from wgmap.net.errors import NetworkError
from wgmap.protocol import nat_probe
from wgmap.protocol.dns import DNS_PORT, DOMAIN
from wgmap.protocol.nat_probe import Reflection
from wgmap_agent.config import AgentConfig, ServerEntry, load
from wgmap_agent.core.records import is_inside, overlaps
from wgmap_agent.core.servers import BLOCKED
from wgmap_agent.host import control_client, desired
from wgmap_agent.host.dns import LISTEN
from wgmap_agent.host.kernel import FAMILIES, Kernel
from wgmap_agent.host.store import learned_servers, wall_time

TRIES, TRY_S = 3, 0.7  # of a probe
TUNNEL_S = 5.0  # until a map server answers through its tunnel
OPEN_PORT = 443  # networks that block other UDP often allow it, for QUIC
CLOCK_OFF_S = 30
MAX_ROUTES = 8  # of other programs, inside one prefix of the overlay, that are reported
HEADERS = 48  # bytes of IPv6 and UDP inside a tunnel
_ALL_PROTOCOLS = 3  # linux/if_ether.h


def check(path: Path) -> list[Finding]:
    """Look at everything, the causes first; raises UnavailableError for others than root."""
    if os.geteuid():
        raise UnavailableError("permission denied: run as root")
    try:
        config = load(path)
    except WgmapError as error:
        advice = "`wgmap invite` on a map server, and `wgmap-agent join` here"
        return [failed("configuration", str(error), advice)]
    found = [*_ipv6(config), *_agent(config)]
    own = {"op": "resolve", "eid": str(config.agent.prefixes[0].network_address)}
    try:
        control_client.request(config.agent.socket, own, TUNNEL_S)
        is_connected = True
    except WgmapError:
        is_connected = False
    # Without a connection the agent also tries the configured servers, which people can correct.
    if is_connected and (learnt := learned_servers(config.agent.state_dir)):
        servers = tuple(ServerEntry.model_construct(**asdict(one)) for one in learnt)
        config = config.model_copy(update={"server": servers})
    found += _servers(config, is_connected=is_connected)
    with closing(Kernel(desired.names(config), config.table)) as kernel:
        found += _routes(config, kernel)
        mtus = {one.name: one.mtu for one in kernel.links()}
    if is_connected:
        found += [*_mtu(config, mtus[config.control.interface]), *_names(config, path)]
    elif exit_code(found) is ExitCode.OK:
        detail = "the map servers do not know the key of this host: it was revoked or not enrolled"
        found.append(failed("identity", detail, "on a map server: wgmap peer list"))
    return found


def _ipv6(config: AgentConfig) -> Iterator[Finding]:
    name = config.control.interface
    with suppress(NetworkError):  # the agent has not made it yet
        if sysctl.read("net", "ipv6", "conf", name, "disable_ipv6") == "1":
            detail = f"it is switched off on {name}, which needs it; the network need not have it"
            yield failed("IPv6", detail, f"sysctl -w net.ipv6.conf.{name}.disable_ipv6=0")


def _agent(config: AgentConfig) -> Iterator[Finding]:
    """Ask the agent, which says what is not as it should be."""
    try:
        status = control_client.request(config.agent.socket, {"op": "status"})
    except WgmapError as error:
        advice = "as root: systemctl start wgmap-agent; journalctl -u wgmap-agent says why it ended"
        yield failed("agent", str(error), advice)
        return
    for one in status["problems"]:
        if not one["what"].startswith(BLOCKED):  # the probes find out why
            yield failed("agent", one["what"], one["fix"])
    if status["registered"]:
        yield passed("agent", f"it runs as {config.agent.name} and is registered")
    port, peers = config.data.port, status["peers"]
    relayed = [one["eids"][0] for one in peers if (one["path"], one["state"]) == ("relay", "up")]
    if relayed:
        others = f" and {len(relayed) - 1} more" if relayed[1:] else ""
        detail = f"a map server relays traffic to {relayed[0]}{others}: no direct path was found"
        advice = f"ask the network's owner to allow outgoing UDP and to forward UDP port {port}"
        yield warned("relay", detail, f"{advice} to this host")
    if port != DEFAULT_PORT:
        yield passed("data port", f"{port}: servers relay to it if it is in control.relay_ports")


def _servers(config: AgentConfig, *, is_connected: bool) -> Iterator[Finding]:
    """Ask the map servers past the tunnels; ``is_connected``: one answers through its tunnel."""
    servers, answers = _probe_all(config, config.agent.control_port)
    there = [one for one in answers if isinstance(one, Reflection)]
    if not there and is_connected:
        yield passed("map servers", "they answer through the tunnel")
    elif not there:
        ports = ", ".join(str(one.endpoint) for one in servers)
        whys = "; ".join(sorted({str(one) for one in answers}))
        advice = (
            "allow outgoing UDP to there in this host's firewall (nft list ruleset); log in if the"
            " network has a login page, or ask its owner to allow it: wgmap does not work over TCP"
        )
        if any(isinstance(one, Reflection) for one in _probe_all(config, OPEN_PORT)[1]):
            advice = f"port {OPEN_PORT} is open: set control_port = {OPEN_PORT} in [agent]"
        yield failed("map servers", f"none is reached at {ports} (UDP): {whys}", advice)
        return
    for server, answer in zip(servers, answers, strict=True) if there else ():
        if isinstance(answer, Reflection):
            yield passed(server.name, f"it answers at {server.endpoint} (UDP)")
        else:
            advice = "look at that server: wgmap status, on another one"
            yield warned(server.name, f"{server.endpoint} (UDP): {answer}", advice)
    for one in there[:1]:
        ahead_s = wall_time() - one.time
        if abs(ahead_s) > CLOCK_OFF_S:
            which = "ahead of" if ahead_s > 0 else "behind"
            detail = f"it is {abs(ahead_s):.0f} s {which} the map servers'"
            yield failed("clock", detail, "run chrony or systemd-timesyncd")


def _probe_all(
    config: AgentConfig, port: int | None
) -> tuple[list[ServerEntry], list[Reflection | str]]:
    """Probe all map servers at ``port``, or else their own; return them and their answers."""
    servers = [
        one.model_copy(update={"endpoint": one.endpoint._replace(port=port or one.endpoint.port)})
        for one in config.server
    ]
    with ThreadPoolExecutor(len(servers)) as pool:
        return servers, list(pool.map(partial(_probe, config.underlay.fwmark), servers))


def _probe(mark: int, server: ServerEntry) -> Reflection | str:
    """Return what a map server answers to a probe, or why nothing comes."""
    nonce = secrets.token_bytes(nat_probe.NONCE_BYTES)
    probe = nat_probe.probe(nat_probe.mac_key(server.control_key), nonce)
    address, port = server.endpoint
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS))
    with wire, socket.socket(FAMILIES[address.version], socket.SOCK_DGRAM) as udp:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        udp.settimeout(TRY_S)
        for _ in range(TRIES):
            try:
                udp.sendto(probe, (str(address), port))
                if answer := nat_probe.read(udp.recv(nat_probe.PROBE_BYTES), nonce):
                    return answer
            except TimeoutError:
                continue
            except PermissionError:
                return "this host's firewall lets nothing out"
            except OSError as error:
                return error.strerror or str(error)
        if any(nonce in packet for packet in _came(wire)):
            return "this host's firewall drops the answers"
    return "no answer"


def _came(wire: socket.socket) -> Iterator[bytes]:
    """Yield the packets that came in, as they were before any firewall."""
    wire.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            data, (_, _, kind, *_) = wire.recvfrom(2048)
            if kind != socket.PACKET_OUTGOING:
                yield data


def _mtu(config: AgentConfig, mtu: int) -> Iterator[Finding]:
    """Send DNS queries of full size through the control tunnels, and small ones."""
    if _is_answered(config, mtu - HEADERS):
        yield passed("MTU", f"packets of {mtu} bytes reach the map servers")
    elif _is_answered(config, 0):
        detail = f"packets of {mtu} bytes do not reach the map servers, small ones do"
        advice = "set less in [tun] mtu of the agent's configuration: 1280, for instance"
        yield failed("MTU", detail, advice)


def _is_answered(config: AgentConfig, size: int) -> bool:
    """Say whether a map server answers a query of so many bytes."""
    query = dns.message.make_query(DOMAIN, A, use_edns=0, payload=MAX_DATAGRAM, pad=size)

    def ask(server: ServerEntry) -> bool:
        for _ in range(TRIES):
            with suppress(DNSException, OSError):
                dns.query.udp(query, str(server.control_address), TRY_S, DNS_PORT)
                return True
        return False

    with ThreadPoolExecutor(len(config.server)) as pool:
        return any(pool.map(ask, config.server))


def _names(config: AgentConfig, path: Path) -> Iterator[Finding]:
    """Resolve this host's own name, as its programs do."""
    own = {str(one.network_address) for one in config.agent.prefixes}
    domain = config.names.domain
    name = f"{config.agent.name}.{domain}"
    with suppress(OSError):
        if own & {str(one[4][0]) for one in socket.getaddrinfo(name, None)}:
            yield passed("names", f"{name} is found")
            return
    advice = f"wgmap-agent use-names --config {path}; without systemd-resolved have the host's"
    advice += f" resolver ask {LISTEN} for {domain}"
    yield warned("names", f"{name} is not found: programs need addresses", advice)


def _routes(config: AgentConfig, kernel: Kernel) -> Iterator[Finding]:
    """Find other VPNs, and networks of containers, that take the overlay's packets."""
    interfaces, own = {config.tun.interface, config.data.interface, "lo"}, config.agent.prefixes
    # With a mark the overlay may cover the networks that this host is in.
    foreign = set() if config.underlay.fwmark else kernel.foreign_routes()
    foreign = {one for one in foreign if not any(is_inside(one, ours) for ours in own)}
    for overlay in config.agent.overlay:
        parts = (one for one in foreign if is_inside(one, overlay))
        for prefix in sorted({overlay, *islice(parts, MAX_ROUTES)}, key=str):
            address = prefix[-2] if prefix.num_addresses > 1 else prefix[0]
            there = kernel.interface_to(address)
            if there not in interfaces:
                detail = f"packets to {prefix} leave by {there or 'no interface'}, not by ours"
                advice = f"have the other VPN or network leave it out: ip route get {address}"
                # Another part may be a network that this host is in, and that a peer routes.
                is_wrong = prefix == overlay or overlaps(prefix, own)
                yield (failed if is_wrong else warned)("routes", detail, advice)
