"""Names of peers for the programs of this host: DNS on 127.0.0.66, for one domain and no other.

The preferred map server is asked, and after a moment the next one as well, so one that is away
delays no name. Its answers count only for what lies inside the overlay.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

import dns.message
import dns.rcode
import dns.reversename
import dns.rrset
from dns.exception import DNSException
from dns.message import Message
from dns.name import Name
from dns.rdataclass import IN
from dns.rdatatype import AAAA, PTR, A, RdataType

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap.net import udp
from wgmap.net.errors import NetworkError
from wgmap.protocol.dns import DNS_PORT, DOMAIN, read_query
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import Recent

LISTEN = IPv4Address("127.0.0.66")
HEDGE_S = 0.05  # until the next server is asked as well, doubled when all have been asked
ROUNDS = 4  # of all servers; then programs ask again, if they want
MAX_WAITING = 256  # queries at one time; more are dropped
MAX_KEPT = 4096  # answers that are repeated while no server answers
BUFFER_BYTES = 1 << 16
A_TURN = 1  # queries that are read before packets get their turn: each takes 0.3 ms
FIX = "end the program that has it or give the agent CAP_NET_BIND_SERVICE, then restart the agent"


class Names:
    """Passes queries on to the map servers."""

    def __init__(
        self,
        config: AgentConfig,
        servers: Callable[[], Iterable[IPv6Address]],
        problems: Problems,
    ) -> None:
        """``servers``: control addresses, the preferred one first. Raises NetworkError."""
        self._domain = dns.name.from_text(config.names.domain)
        # Programs would prefer a peer's IPv6 address even on a host that has none to send from.
        families = {prefix.version for prefix in config.agent.prefixes}
        self._overlay = [prefix for prefix in config.agent.overlay if prefix.version in families]
        self._servers = servers
        self._numbers = itertools.count()  # of queries: the tunnel says who answers
        self._waiting: dict[int, asyncio.Future[Message]] = {}
        self._kept = Recent[tuple[Name, RdataType], Message](MAX_KEPT)
        self._tasks = set[asyncio.Task[None]]()
        far = udp.open_socket(IPv6Address("::"), 0, config.control.interface, BUFFER_BYTES)
        self._far = udp.UdpEndpoint(far, self._answered)
        self._ends = [self._far]
        try:
            near = udp.open_socket(LISTEN, DNS_PORT, None, BUFFER_BYTES, is_shared=True)
            self._near = udp.UdpEndpoint(near, self._asked, A_TURN)
            self._ends.append(self._near)
            problems.remove(Names)
        except NetworkError as error:
            problems.add(now(), Names, f"this host finds no peers by their names: {error}", FIX)
        for one in self._ends:
            one.start()

    def close(self) -> None:
        """Stop."""
        for task in self._tasks:
            task.cancel()
        for one in self._ends:
            one.close()

    async def address(self, name: str) -> IPAddress | None:
        """Return an address of a peer, None where there is none; raises UnavailableError."""
        name = name.removesuffix(f".{self._domain.to_text(omit_final_dot=True)}")
        for kind in (A, AAAA):
            try:
                reply = await self._answer(dns.message.make_query(f"{name}.{self._domain}", kind))
            except (DNSException, ValueError):  # no peer named so
                return None
            if reply.rcode() == dns.rcode.SERVFAIL:
                raise UnavailableError("no map server answers")
            for found in reply.answer:
                return ip_address(found[0].to_text())
        return None

    def _asked(self, data: bytes, client: udp.SocketAddress) -> None:
        """Serve a program of this host."""
        if len(self._tasks) < MAX_WAITING:
            task = asyncio.create_task(self._serve(data, client))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, data: bytes, client: udp.SocketAddress) -> None:
        try:
            reply = await self._answer(read_query(data))
            self._near.send(reply.to_wire(), client)
        except (DNSException, ValueError):
            return  # it is no query

    async def _answer(self, query: Message) -> Message:
        """Answer a query; raises DNSException and ValueError."""
        reply = dns.message.make_response(query, recursion_available=True)
        [asked] = query.question
        name, kind = asked.name, asked.rdtype
        is_ours = name.is_subdomain(self._domain) or self._is_address(name)
        if asked.rdclass != IN or not is_ours:
            reply.set_rcode(dns.rcode.REFUSED)
            return reply
        found = await self._ask(_moved(name, self._domain, DOMAIN), kind)
        if found is None:
            reply.set_rcode(dns.rcode.SERVFAIL)
            return reply
        reply.set_rcode(found.rcode())
        records = (one for one in found.answer if (one.rdclass, one.rdtype) == (IN, kind))
        values = [value for one in records for value in one]
        texts = [str(_moved(one.target, DOMAIN, self._domain)) for one in values if kind == PTR]
        texts += [one.address for one in values if kind in {A, AAAA} and self._has(one.address)]
        if texts:
            ttl = found.answer[0].ttl
            reply.answer = [dns.rrset.from_text_list(name, ttl, IN, kind, texts)]
        return reply

    async def _ask(self, name: Name, kind: RdataType) -> Message | None:
        """Return the first answer of a map server; where none comes, the last that there was."""
        query = dns.message.make_query(name, kind, id=next(self._numbers) & 0xFFFF)
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._waiting[query.id] = answer
        try:
            for tries in range(ROUNDS):
                for server in self._servers():
                    self._far.send(query.to_wire(), (str(server), DNS_PORT))
                    if (await asyncio.wait((answer,), timeout=HEDGE_S * 2**tries))[0]:
                        self._kept[name, kind] = answer.result()
                        return answer.result()
                if (name, kind) in self._kept:
                    return self._kept[name, kind]
            return None
        finally:
            del self._waiting[query.id]

    def _answered(self, data: bytes, source: udp.SocketAddress) -> None:
        """Take in the answer of a map server: nobody else on its host can have its port."""
        waiting = self._waiting.get(int.from_bytes(data[:2]))  # by its ID
        if source[1] == DNS_PORT and waiting is not None and not waiting.done():
            with suppress(DNSException, ValueError):
                waiting.set_result(dns.message.from_wire(data))

    def _is_address(self, name: Name) -> bool:
        """Say whether a name stands for an address of the overlay (``...in-addr.arpa``)."""
        try:
            return self._has(dns.reversename.to_address(name))
        except (DNSException, ValueError):
            return False

    def _has(self, address: str) -> bool:
        return any(ip_address(address) in prefix for prefix in self._overlay)


def _moved(name: Name, domain: Name, to: Name) -> Name:
    """Return a name in another domain; one that is outside of ``domain`` stays as it is."""
    return name.relativize(domain).derelativize(to)
