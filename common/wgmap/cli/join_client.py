"""Reads an invitation, and sends a join request through its temporary control tunnel.

Each attempt creates a new interface and picks one of the invitation's keys at random, because only
one of two hosts that use the same key at the same time gets an answer. The servers are asked in
quick succession, so a dead server causes almost no delay. If a server has several endpoints,
each attempt uses the next one to which this host has a route. If no server answers, they may all
have been replaced, so the cluster is searched for at their endpoints (``wgmap.protocol.search``).
If that gets no answer either, UDP may be blocked, and a host's further attempts also try TLS.

Through the tunnel, the servers reach only the socket that waits for their answer.
"""

import asyncio
import dataclasses
import random
import re
import select
import socket
import sys
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from datetime import UTC, datetime
from ipaddress import ip_interface
from itertools import chain, cycle

from msgspec.structs import replace

from wgmap.addresses import Endpoint, control_address, host_prefix
from wgmap.cli.output import list_in_words
from wgmap.clock import now
from wgmap.errors import ConfigError, UnavailableError
from wgmap.inputs import STANDARD_INPUT, read_text
from wgmap.lisp.codec import MAX_DATAGRAM
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.errors import NetworkError
from wgmap.net.iproute import Network
from wgmap.net.nftables.inner_interface import InnerInterface
from wgmap.net.nftables.text_rules import Rules
from wgmap.net.resolver import Resolved, resolve
from wgmap.net.udp import open_socket, source_towards
from wgmap.protocol.joining import (
    IncompleteInvitationError,
    Invitation,
    InvitationError,
    JoinAnswer,
    Request,
    ServerRequest,
    Status,
    decode,
    encode,
    read,
)
from wgmap.protocol.parts import Reassembly
from wgmap.protocol.search import ForkError
from wgmap.protocol.search_client import find_cluster
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap.wg import probe
from wgmap.wg.interface import InterfaceConfig, PeerConfig, WireGuardError, WireGuardInterface
from wgmap.wg.keys import PublicKey

MAX_INPUT = 65_536  # characters of a mail with an invitation, which has at most a quarter of that
PASTE_GAP_S = 0.1  # The lines of one paste follow each other within this time.
# An attempt takes two round trips: the handshake, and the request.
ATTEMPT_TIMEOUTS_S = (1.0, 2.0, 3.0, 4.0, 2 * ANSWER_TIMEOUT_S)
ATTEMPTS_BEFORE_SEARCH = 2
HEDGE_S = 0.15  # How long to wait for a server before asking the next.
MAX_INPUT_BYTES = 4 * MAX_INPUT  # in any encoding
NO_QUORUM = "the map servers have no quorum; nothing was changed, try again later"


def read_invitation(source: str) -> Invitation:
    """Read an invitation from standard input. Raises ConfigError.

    ``source`` is the command that prints such invitations, for the prompt and for errors.
    """
    if sys.stdin.isatty():
        sys.stderr.write(f"Paste the invitation (`{source}` prints one) and press Enter:\n")
        text = _read_paste()
    else:
        text = read_text(STANDARD_INPUT, MAX_INPUT_BYTES)
    if not text.strip():
        raise ConfigError(f"no invitation came in; did `{source}` fail?")
    return parse_invitation(text)


def _read_paste() -> str:
    """Read all lines of a paste from the terminal, so that none is left for the shell.

    A terminal passes a last line without a line end on only with Enter. So while the invitation is
    incomplete this waits for more, up to an empty line.
    """
    text = ""
    while len(text) <= MAX_INPUT and (line := sys.stdin.readline()):
        text += line
        if select.select([sys.stdin], [], [], PASTE_GAP_S)[0]:
            continue
        if not (line.strip() and _is_incomplete(text)):
            break
        sys.stderr.write("Paste the rest of the invitation, if there is more, and press Enter:\n")
    return text


def _is_incomplete(text: str) -> bool:
    try:
        read(text)
    except InvitationError as error:
        return isinstance(error, IncompleteInvitationError)
    return False


def parse_invitation(text: str) -> Invitation:
    """Find the invitation in a text. Raises ConfigError."""
    if len(text) > MAX_INPUT:
        raise ConfigError(f"the text with the invitation has more than {MAX_INPUT:,} characters")
    try:
        return read(text)
    except InvitationError as error:
        raise ConfigError(str(error)) from error


async def ask(
    invitation: Invitation,
    interface: str,
    join_request: Request | ServerRequest,
    port: int | None = None,
) -> JoinAnswer:
    """Send a join request to the map servers, and return their acceptance or refusal.

    ``interface`` is the name of the temporary WireGuard interface. ``port`` replaces the port of
    every server. Raises UnavailableError if no server decides, and WireGuardError, NetworkError or
    ConfigError if the tunnel cannot be set up.
    """
    request = encode(join_request)
    backend = await probe.choose()
    invitation = _at_port(invitation, port)
    resolved = await _resolve_servers(invitation)
    answer = None
    tries_tls = False
    async with Network() as network:
        for attempt, timeout_s in enumerate(ATTEMPT_TIMEOUTS_S):
            if attempt == ATTEMPTS_BEFORE_SEARCH and answer is None:
                endpoints = chain.from_iterable(resolved.values())
                if current := await _with_current_servers(invitation, endpoints):
                    invitation = _at_port(current, port)
                    resolved = await _resolve_servers(invitation)
                # A map server needs UDP for its mesh anyway.
                tries_tls = current is None and isinstance(join_request, Request)
            key = random.choice(invitation.private_keys())  # noqa: S311  # the choice is no secret
            peers = tuple(_server_peers(invitation, resolved, attempt))
            async with AsyncExitStack() as stack:
                table = stack.enter_context(_temporary_table(interface))
                stack.push_async_callback(backend.remove, interface)
                wireguard = await backend.open(interface)
                stack.push_async_callback(wireguard.close)
                await wireguard.configure(InterfaceConfig(key))
                await network.up(interface)
                address = control_address(invitation.network, key.public)
                await network.add_address(interface, ip_interface((address, 64)))
                udp = stack.enter_context(open_socket(address, 0, interface))
                inner = InnerInterface("join", interface, [address], [invitation.network])
                table.write_rules(inner.chains([f"udp dport {udp.getsockname()[1]}"]))
                await wireguard.configure(InterfaceConfig(peers=peers))
                if tries_tls:
                    await stack.enter_async_context(_tls_links(wireguard, peers, resolved))
                answer = await _exchange(udp, invitation, request, now() + timeout_s) or answer
            if answer is not None and answer.status is not Status.UNAVAILABLE:
                return answer
    raise UnavailableError(_no_answer_message(invitation) if answer is None else NO_QUORUM)


@contextmanager
def _temporary_table(interface: str) -> Iterator[Rules]:
    """Yield the nftables table for a temporary interface, and remove it. Raises NetworkError."""
    with closing(Rules("wgmap_join_" + re.sub(r"\W", "", interface), "nf_tables")) as table:
        try:
            yield table
        finally:
            with suppress(NetworkError):  # It would hide the answer, or the first error.
                table.write_rules(None)


@asynccontextmanager
async def _tls_links(
    wireguard: WireGuardInterface, peers: Iterable[PeerConfig], resolved: Resolved
) -> AsyncIterator[None]:
    """During the block, carry the join's control tunnel over TLS to each server that connects."""
    from wgmap.net import tls_link  # noqa: PLC0415  # Most joins do not need aiohttp.

    wireguard_port = (await wireguard.read()).listen_port
    hosts = {endpoint: host.host for host in resolved for endpoint in resolved[host]}

    async def move_peer(peer: PeerConfig, endpoint: Endpoint) -> None:
        # Without the removal, WireGuard would wait 5 s with its next initiation.
        changes = PeerConfig(peer.key, remove=True), dataclasses.replace(peer, endpoint=endpoint)
        with suppress(WireGuardError):  # The attempt then fails like any other.
            await wireguard.configure(InterfaceConfig(peers=changes))

    async def run_link(peer: PeerConfig) -> None:
        assert peer.endpoint is not None, "a server without an address is no peer"
        with suppress(UnavailableError):
            await tls_link.run(
                hosts[peer.endpoint],
                peer.endpoint.address,
                wireguard_port,
                lambda endpoint: tasks.append(asyncio.create_task(move_peer(peer, endpoint))),
                key=peer.key,
            )

    tasks = [asyncio.create_task(run_link(peer)) for peer in peers]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _at_port(invitation: Invitation, port: int | None) -> Invitation:
    if port is None:
        return invitation
    return replace(invitation, servers=tuple(server.at_port(port) for server in invitation.servers))


async def _resolve_servers(invitation: Invitation) -> Resolved:
    """Return the addresses of the servers' endpoints. Raises UnavailableError if there is none."""
    hosts = (endpoint for server in invitation.servers for endpoint in server.endpoints)
    resolved = await resolve(hosts)
    if not any(resolved.values()):
        names = ", ".join(endpoint.host for endpoint in resolved)
        raise UnavailableError(f"cannot resolve the map servers' names ({names}); check DNS here")
    return resolved


async def _with_current_servers(
    invitation: Invitation, endpoints: Iterable[Endpoint]
) -> Invitation | None:
    """Search for the cluster, and return the invitation updated with its current map servers.

    Returns None if nothing is found. Raises UnavailableError if the answers contradict each other.
    """
    if invitation.cluster_key is None:
        return None
    try:
        found = await find_cluster(invitation.cluster_key, endpoints)
    except ForkError as error:
        raise UnavailableError(f"{error}. Ask for a new invitation") from error
    return None if found is None else replace(invitation, servers=found.servers)


def _server_peers(invitation: Invitation, resolved: Resolved, attempt: int) -> Iterator[PeerConfig]:
    for server in invitation.servers:
        if endpoints := [endpoint for host in server.endpoints for endpoint in resolved[host]]:
            yield PeerConfig(
                PublicKey(server.key),
                _choose_endpoint(endpoints, attempt),
                (host_prefix(invitation.control_address(server)),),
            )


def _choose_endpoint(endpoints: list[Endpoint], attempt: int) -> Endpoint:
    candidates = list(filter(source_towards, endpoints)) or endpoints
    return candidates[attempt % len(candidates)]


async def _exchange(
    udp: socket.socket, invitation: Invitation, request: bytes, deadline: float
) -> JoinAnswer | None:
    """Send the join request to one server after another, until one accepts or refuses it.

    Returns the last answer, or None if no server has answered.
    """
    loop = asyncio.get_running_loop()
    reassembly = Reassembly()
    answer = None
    for server in cycle(invitation.servers):
        if now() >= deadline:
            break
        with suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(HEDGE_S):
                await loop.sock_sendto(
                    udp, request, (str(invitation.control_address(server)), LISP_PORT)
                )
                answer = decode(await _receive(udp, reassembly), JoinAnswer)
        if answer is not None and answer.status is not Status.UNAVAILABLE:
            break
    return answer


async def _receive(udp: socket.socket, reassembly: Reassembly) -> bytes:
    """Receive and reassemble the next message from any map server. Raises OSError."""
    while True:
        datagram, source = await asyncio.get_running_loop().sock_recvfrom(udp, MAX_DATAGRAM)
        if message := reassembly.add(datagram, source):
            return message


def _no_answer_message(invitation: Invitation) -> str:
    tried = list_in_words(
        endpoint for server in invitation.servers for endpoint in server.endpoints
    )
    expiry = datetime.fromtimestamp(invitation.expires, UTC)
    return (
        f"no map server answers at {tried} (UDP). Does a firewall block that?"
        f" Or the invitation is gone: it was valid until {expiry:%Y-%m-%d %H:%M} UTC."
        " On a server, `wgmap doctor` tests the firewall"
    )
