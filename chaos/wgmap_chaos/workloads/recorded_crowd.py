"""A crowd whose lookups, registrations and notifications become records of the history.

Each registration has a number that is also its locator's port, so an answer shows which
registration it reflects. Each data key names its host's tenant, so a leak between tenants shows.
"""

import asyncio
import hashlib
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from random import Random

from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.lisp.messages import Record
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_agent.core.nonces import Purpose
from wgmap_chaos.crowd.crowd import Crowd
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.events import Acknowledgement, Notification, Observer, number_in
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import EndpointKind, Identity, ServerEndpoint
from wgmap_chaos.crowd.members import Member
from wgmap_chaos.history.records import Call, Op, Outcome, eid_key
from wgmap_chaos.lab.namespace import socket_in

REGISTER_S = 8.0  # Then the outcome is unknown, and the host goes on trying.
PINNED_S = 0.9  # for a lookup at one named server, which is thus sent once
KEY_MARK = b"tenant"  # A data key begins with this and the tenant's instance ID.


def identity(name: str, member: Member, eid: IPv4Address, tenant: int = DEFAULT_TENANT) -> Identity:
    """Return the identity of a host whose calls can be checked. Each needs its own ``member``."""
    data_key = _mark(tenant) + hashlib.sha256(name.encode()).digest()
    return Identity(
        name,
        member.control_key,
        PublicKey(data_key[:KEY_BYTES]),
        (eid,),
        member.underlay,
        TenantId(tenant),
        EndpointKind.NUMBERED,
    )


def is_foreign(tenant: int, records: Iterable[Record]) -> bool:
    """Return whether records show the key of a simulated host in another tenant than this one."""
    keys = (locator.key or b"" for record in records for locator in record.locators)
    return any(key.startswith(KEY_MARK) and not key.startswith(_mark(tenant)) for key in keys)


def _mark(tenant: int) -> bytes:
    return KEY_MARK + tenant.to_bytes(4)


class NotificationRecorder(Observer):
    """Records each new registration of which a host is notified, and each foreign key."""

    def __init__(self, record: Callable[[Call], None]) -> None:
        self._record = record
        self._last_numbers: dict[tuple[str, str], int] = {}  # by the notified host and the EID

    def on_notification(self, host: Identity, notification: Notification, /) -> None:
        """Record a notification, unless it only repeats the last one about its EID."""
        for record in notification.records:
            key = eid_key(record.eid.prefix.network_address, record.eid.instance)
            number = number_in([record])
            shows_foreign_key = is_foreign(host.tenant, [record])
            if number == self._last_numbers.get((host.name, key), 0) and not shows_foreign_key:
                continue
            self._last_numbers[host.name, key] = number
            call = Call(
                who=host.name,
                op=Op.NOTIFIED,
                key=key,
                outcome=Outcome.OK,
                begun=notification.time,
                ended=notification.time,
                server=notification.server,
                result=number,
                is_foreign=shows_foreign_key,
            )
            self._record(call)


class RecordedCrowd:
    """Simulated hosts that record their calls. Create it on a running loop."""

    def __init__(
        self,
        netns: str,
        port: int,
        servers: Iterable[ServerEndpoint],
        rng: Random,
        record: Callable[[Call], None],
    ) -> None:
        """Open the hosts' socket in a namespace; nothing is sent yet."""
        environment = Environment(rng=rng, observer=NotificationRecorder(record))
        self.crowd = Crowd(socket_in(netns, socket.AF_INET), servers, environment, port=port)
        self._record = record

    async def start(self, host: Host) -> Call:
        """Start a host, and record its first registration."""
        return await self._await_registration(host, self.crowd.start)

    async def move(self, host: Host) -> Call:
        """Move a host to its next address, and record its registration."""
        return await self._await_registration(host, self.crowd.move)

    async def register(self, host: Host, only: str | None = None) -> Call:
        """Register a host with its next number, if need be at ``only`` one server; record that."""
        return await self._await_registration(host, partial(self.crowd.register, only=only))

    async def ask(
        self, host: Host, target: Identity, op: Op, purpose: Purpose = Purpose.REFRESH
    ) -> Call:
        """Look another host up as an agent does, and record that.

        ``purpose`` is that of ``Op.LOOKUP``. ``Op.REFRESH`` always asks for a linearizable read.
        """
        call = await self._look_up(host, target, op, purpose)
        self._record(call)
        return call

    async def ask_at(self, server: str, host: Host, target: Identity, op: Op) -> Call:
        """Look a host up once at one server, and record any answer, also one without authority.

        A server's silence says nothing about the service, and is not recorded. A trespass always
        is, because silence is its right answer.
        """
        call = await self._look_up(host, target, op, Purpose.REFRESH, server)
        if call.outcome is Outcome.OK or op is Op.TRESPASS:
            self._record(call)
        return call

    async def _await_registration(
        self, host: Host, action: Callable[[Host], asyncio.Future[Acknowledgement]]
    ) -> Call:
        own = host.identity
        begun = now()
        pending = action(host)
        call = Call(
            who=own.name,
            op=Op.REGISTER,
            key=eid_key(own.eids[0], own.tenant),
            value=host.number,
            begun=begun,
            outcome=Outcome.UNKNOWN,
        )
        try:
            with suppress(TimeoutError):
                answer = await asyncio.wait_for(pending, REGISTER_S)
                fields = {"ended": now(), "server": answer.server, "result": answer.number}
                call = call.model_copy(update={"outcome": Outcome.OK, **fields})
        finally:
            self._record(call)  # also in an aborted run, in which a lookup may have shown it
        return call

    async def _look_up(
        self, host: Host, target: Identity, op: Op, purpose: Purpose, only: str | None = None
    ) -> Call:
        [eid] = target.eids
        key = eid_key(eid, target.tenant)
        call = Call(who=host.identity.name, op=op, key=key, begun=now(), outcome=Outcome.UNKNOWN)
        purpose = Purpose.REVALIDATE if op is Op.REFRESH else purpose
        pending = self.crowd.look_up(host, eid, purpose, only=only, tenant=target.tenant)
        # A trespass is given all its time: a leak counts, however late it comes.
        timeout_s = PINNED_S if only and op is not Op.TRESPASS else None
        try:
            answer = await asyncio.wait_for(pending, timeout_s)
        except TimeoutError:
            return call
        if answer.server is None:
            return call
        fields = {
            "outcome": Outcome.OK,
            "ended": now(),
            "server": answer.server,
            "result": number_in(answer.records),
            "authoritative": answer.is_authoritative,
            "is_foreign": is_foreign(host.identity.tenant, answer.records),
        }
        return call.model_copy(update=fields)
