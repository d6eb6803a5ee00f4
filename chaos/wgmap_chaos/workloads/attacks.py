"""Messages of a hostile peer: all well-formed, and authenticated by its control tunnel.

No I/O. The chaos workload draws the choices from a seed, and the fuzzer from its input.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv6Address, ip_address, ip_network
from typing import NamedTuple, TypeVar

from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.identifiers import PeerId
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import (
    BEGINS,
    LISP_PORT,
    NOTIFIES,
    Eid,
    Encapsulated,
    Locator,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapRequest,
    Record,
    RequestRecord,
    XtrId,
)
from wgmap.lisp.sync_token import CLONED, NOTHING_HELD, OF_REGISTRATION, TRACED, SyncToken
from wgmap.protocol.dns import DNS_PORT
from wgmap.protocol.nat_probe import MAX_PROOFS, Proof
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.workloads.lisp import as_authentication

T = TypeVar("T")

# The largest messages that servers accept (docs/internals/protocol.md).
MAX_PREFIXES = 64
MAX_LOCATORS = 8
MAX_QUESTIONS = 32

KEYS = 8  # data keys of one attacker
FLOOD = 100  # copies of a small datagram, sent at once
CHURN = 40  # registrations in a row, each with other prefixes
REMEMBERED = 8  # notifications, and nonces of lookups
MAX_NONCE = (1 << 64) - 1
UNUSABLE = 255  # priority (RFC 9301, section 5.4)
DATA_PORT = 51820
TTLS_MINUTES = (60, 60, 1, 0, 44640, (1 << 32) - 1)
ODD_KEYS = (bytes(32), b"\x01" + bytes(31), b"\xff" * 32)  # the first two are of low order
ODD_ADDRESSES = tuple(
    map(ip_address, ("0.0.0.0", "127.0.0.1", "224.0.0.1", "192.168.0.1", "::1", "fe80::1"))
)
DNS_HEADER = b"\0\1\1\0\0\1" + bytes(6)  # a query with one question (RFC 1035, section 4.1.1)
LONGEST_DNS_NAME = b"\1a" * 124 + b"\5wgmap\0"
DNS_NAMES = (
    b"\2a1\5wgmap\0",
    b"\0011\0011\00266\00210\7in-addr\4arpa\0",
    LONGEST_DNS_NAME,
    b"\xc0\x0c",  # a pointer to itself
    b"\1a" * 700 + b"\0",
    b"\1a" * 30_000 + b"\0",
)


class Datagram(NamedTuple):
    """A UDP payload for a map server, its destination port, and how often to send it at once."""

    data: bytes
    port: int = LISP_PORT
    copies: int = 1


@dataclass(frozen=True, slots=True)
class Knowledge:
    """A hostile peer's own enrolment, and its knowledge of other hosts."""

    name: str
    control: IPv6Address
    underlay: IPAddress  # its own address, at which it receives
    subnets: tuple[IPNetwork, ...]  # each has at least 256 addresses
    victims: tuple[IPAddress, ...]  # overlay addresses of agents
    foreign_endpoints: tuple[IPAddress, ...]
    foreign_keys: Sequence[bytes]  # of servers and agents, former ones too; the caller adds to it


class Attacker:
    """Generates the messages of one hostile peer."""

    def __init__(
        self, knowledge: Knowledge, number: Callable[[int], int], churn_prefixes: int = MAX_PREFIXES
    ) -> None:
        """Create a hostile peer's message generator, with data keys derived from its name.

        ``number(n)`` supplies its choices, from 0 to n - 1; n is at most 256. ``churn_prefixes`` is
        the number of prefixes per registration in the attack that changes them rapidly.
        """
        self._churn_prefixes = churn_prefixes
        self.knowledge = knowledge
        self._number = number
        seeds = (f"{knowledge.name} {index}".encode() for index in range(KEYS))
        secrets = [PrivateKey(hashlib.sha256(seed).digest()) for seed in seeds]
        self.secrets: dict[bytes, PrivateKey] = {secret.public: secret for secret in secrets}
        self.key = next(iter(self.secrets))  # the data key of its last registration
        self.contacts = deque[int]([0], maxlen=REMEMBERED)  # nonces of lookups, by it and of it
        self._notifications = deque([MapNotify(0, ())], maxlen=REMEMBERED)
        self.proofs = deque[Proof](maxlen=MAX_PROOFS)  # from answers to its probes, oldest first
        # Proofs of endpoints that are not its own: other peers' ones, and expired ones.
        self.stolen_proofs = deque[Proof](maxlen=REMEMBERED)
        self._nonce = 0  # of the last registration
        self._lookups = 0
        self._hosts = 0  # the number of addresses that it has registered

    def notified(self, notification: MapNotify) -> None:
        """Remember a Map-Notify, to acknowledge it later or to use its nonce."""
        self._notifications.append(notification)
        if notification.nonce & NOTIFIES:
            self.contacts.append(notification.nonce)

    # Attacks

    def introduce(self, *, keeps_key: bool = False) -> Iterator[Datagram]:
        """Yield a normal registration, and lookups that make the servers notify each victim."""
        if not keeps_key:
            self.key = self._pick(list(self.secrets))
        yield self._register([self._home()], [self._locator()])
        for victim in self.knowledge.victims:
            yield Datagram(encode(self._request([victim], NOTIFIES | BEGINS)))

    def attack(self) -> Iterator[Datagram]:
        """Yield the datagrams of one attack, of any kind."""
        attacks = (
            self.introduce,
            self._odd_registration,
            self._odd_registration,
            self._odd_lookup,
            self._odd_lookup,
            self._acknowledgement,
            self._acknowledgement,
            self._dns_query,
            self._largest_registration,
            self._churn,
            self._flood,
            self.hide,
            self._false_proof,
        )
        return self._pick(attacks)()

    def hide(self) -> Iterator[Datagram]:
        """Yield a registration with another key, so that agents may miss the peer's revocation."""
        previous = self.key
        self.key = self._any_key()
        if self.key == previous:
            self.key = next(key for key in self.secrets if key != previous)
        priority = self._pick((UNUSABLE, 1))
        prefix = self._pick((self._home(), *self._new_hosts(1)))
        yield self._register([prefix], [replace(self._locator(), priority=priority)])

    def _odd_registration(self) -> Iterator[Datagram]:
        if self._number(2):
            self.key = self._any_key()
        prefixes = dict.fromkeys(self._any_prefix() for _ in range(1 + self._number(3)))
        locators = [self._odd_locator() for _ in range(self._pick((1, 2, 3, 0)))]
        ttl_minutes = self._pick(TTLS_MINUTES)
        template = self._forged(Record(Eid(self._home()), tuple(locators), ttl_minutes))
        records = tuple(replace(template, eid=Eid(prefix)) for prefix in prefixes)
        # No registration can follow the greatest nonce, so that one is rare.
        step = MAX_NONCE if self._number(64) == 1 else self._pick((1, 1, 1, 1 << 32, 0, -1))
        nonce = min(max(self._nonce + step, 0), MAX_NONCE)
        self._nonce = max(self._nonce, nonce)
        proofs = as_authentication(self.proofs)
        message = MapRegister(
            nonce, records, proofs, want_notify=self._number(8) != 1, xtr=self._token()
        )
        yield Datagram(encode(message))

    def _false_proof(self) -> Iterator[Datagram]:
        """Yield a registration of another host's endpoint, with a false proof of owning it.

        The proof is a server's cookie that is stolen, guessed, or issued for our own endpoint.
        """
        target = Endpoint(self._pick(self.knowledge.foreign_endpoints), DATA_PORT)
        guessed = Proof(target, bytes(8), bytes(8))
        redirected = [proof._replace(endpoint=target) for proof in self.proofs]
        proof = self._pick(self._pick((self.stolen_proofs, redirected, [])) or [guessed])
        locator = Locator(*proof.endpoint, self.key)
        yield self._register([self._home()], [locator], [proof])

    def _largest_registration(self) -> Iterator[Datagram]:
        locators = [replace(self._locator(), weight=weight) for weight in range(MAX_LOCATORS)]
        yield self._register([self._home(), *self._new_hosts(MAX_PREFIXES - 1)], locators)
        yield from self._odd_lookup()

    def _churn(self) -> Iterator[Datagram]:
        """Yield registrations that change all prefixes but one faster than servers can notify."""
        yield from self.introduce()
        for _ in range(self._pick((3, CHURN))):
            prefixes = [self._home(), *self._new_hosts(self._churn_prefixes - 1)]
            yield self._register(prefixes, [self._locator()])

    def _odd_lookup(self) -> Iterator[Datagram]:
        count = self._pick((1, 1, 2, MAX_QUESTIONS))
        addresses = [self._any_address() for _ in range(min(count, 4))]
        purpose = self._pick((NOTIFIES | BEGINS, NOTIFIES, BEGINS, 0))
        request = self._request((addresses * count)[:count], purpose)
        nonce = self._pick((request.nonce, request.nonce, self.contacts[0], purpose, MAX_NONCE))
        self.contacts.append(nonce)
        request = replace(request, nonce=nonce, smr_invoked=self._number(4) == 1, xtr=self._token())
        if self._number(8) == 1:
            control = self.knowledge.control
            port = self._pick((LISP_PORT, DNS_PORT, 1))
            yield Datagram(encode(Encapsulated(control, port, control, LISP_PORT, request)))
        else:
            yield Datagram(encode(request))

    def _acknowledgement(self) -> Iterator[Datagram]:
        notification = self._pick(list(reversed(self._notifications)))
        records = self._pick((notification.records, ()))
        yield Datagram(encode(MapNotifyAck(notification.nonce, records, xtr=self._token())))

    def _dns_query(self) -> Iterator[Datagram]:
        record_type = self._pick((1, 12, 28, 255))  # A, PTR, AAAA, ANY
        question = self._pick(DNS_NAMES) + record_type.to_bytes(2) + b"\0\1"
        yield Datagram(DNS_HEADER + question, DNS_PORT)

    def _flood(self) -> Iterator[Datagram]:
        kinds = (self._odd_lookup, self._acknowledgement, self._dns_query, self._odd_registration)
        for datagram in self._pick(kinds)():
            # The test machine also carries the honest peers' packets.
            yield datagram._replace(copies=FLOOD if len(datagram.data) < 1500 else 4)

    # Parts

    def _pick(self, options: Sequence[T]) -> T:
        return options[self._number(min(len(options), 256))]

    def _register(
        self,
        prefixes: Sequence[IPNetwork],
        locators: Sequence[Locator],
        proofs: Sequence[Proof] = (),
    ) -> Datagram:
        self._nonce = min(self._nonce + 1, MAX_NONCE)
        records = tuple(Record(Eid(prefix), tuple(locators), 44640) for prefix in prefixes)
        return Datagram(
            encode(MapRegister(self._nonce, records, as_authentication(proofs or self.proofs)))
        )

    def _request(self, addresses: Sequence[IPAddress], purpose: int) -> MapRequest:
        self._lookups += 1
        nonce = purpose | self._lookups << 16
        self.contacts.append(nonce)
        records = tuple(RequestRecord(Eid(host_prefix(address))) for address in addresses)
        return MapRequest(nonce, (self.knowledge.control,), records)

    def _forged(self, record: Record) -> Record:
        """Return a mapping record, at times with forged fields that only servers may set."""
        if self._number(4) != 1:
            return record
        seen = [other.peer_id for message in self._notifications for other in message.records[:1]]
        peer_id = self._pick((*seen, 1, (1 << 64) - 1))
        version = self._pick((1, 2048, 4095))
        return replace(
            record, peer_id=PeerId(peer_id), version=version, authoritative=True, partial=True
        )

    def _token(self) -> XtrId | None:
        if not self._number(3):
            return None
        last = self._notifications[-1].xtr
        incarnation = self._pick((bytes(16), b"\xff" * 16, last.xtr_id if last else bytes(16)))
        number = self._pick((0, 1, 2, 1 << 31, NOTHING_HELD - 1, NOTHING_HELD))
        since = self._pick((0, 1, OF_REGISTRATION, CLONED, TRACED))
        return SyncToken(incarnation, number, since).xtr()

    def _locator(self) -> Locator:
        """Return a locator with the attacker's real address, and the port that a server saw."""
        proven_port = self.proofs[-1].endpoint.port if self.proofs else DATA_PORT
        return Locator(self.knowledge.underlay, proven_port, self.key)

    def _odd_locator(self) -> Locator:
        knowledge = self.knowledge
        others = (
            knowledge.control,
            *knowledge.foreign_endpoints,
            *knowledge.victims,
            *ODD_ADDRESSES,
        )
        address = self._pick(others) if self._number(4) == 1 else knowledge.underlay
        private = self._pick(others) if self._number(4) == 1 else None
        return Locator(
            address,
            self._pick((self._locator().port, DATA_PORT, 1, 65535)),
            self.key,
            key_revoked=self._number(16) == 1,
            priority=self._pick((1, 0, 254, UNUSABLE)),
            weight=self._pick((100, 0, 255)),
            private_address=private if private and private.version == address.version else None,
        )

    def _any_key(self) -> bytes:
        foreign = list(reversed(self.knowledge.foreign_keys))
        own = list(self.secrets)
        return self._pick(self._pick((own, own, foreign, ODD_KEYS)))

    def _home(self) -> IPNetwork:
        return host_prefix(self.knowledge.subnets[0][0])

    def _new_hosts(self, count: int) -> list[IPNetwork]:
        subnet = self._pick(self.knowledge.subnets)
        numbers = range(self._hosts, self._hosts + count)
        self._hosts += count
        return [host_prefix(subnet[1 + number % (subnet.num_addresses - 1)]) for number in numbers]

    def _any_prefix(self) -> IPNetwork:
        subnet = self._pick(self.knowledge.subnets)
        if self._number(8) == 1:
            victim = host_prefix(self._pick(self.knowledge.victims))
            return self._pick((victim, subnet.supernet(), subnet.supernet(new_prefix=0)))
        length = self._pick((subnet.max_prefixlen, subnet.max_prefixlen - 4, subnet.prefixlen))
        return ip_network((subnet[self._number(256)], length), strict=False)

    def _any_address(self) -> IPAddress:
        knowledge = self.knowledge
        if self._number(2):
            own = knowledge.subnets[0]
            return self._pick((own[0], own[-1], knowledge.control, *ODD_ADDRESSES))
        return self._pick(knowledge.victims)
