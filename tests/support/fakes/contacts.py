"""Responders that report the notifications that a test gives them."""

import asyncio
from contextlib import suppress

import msgspec

from wgmap.identifiers import PeerNumber
from wgmap_cluster.stream.messages import (
    Contact,
    ContactsQuery,
    ContactsReply,
    DeviceUsage,
    DeviceUsageQuery,
    DeviceUsageReply,
    InspectionQuery,
    InspectionReply,
    PairsQuery,
    PairsReply,
    UnconfirmedHost,
    UnconfirmedQuery,
    UnconfirmedReply,
)


class Responders:
    """A fake of the publisher's query for the responders' recent notifications."""

    def __init__(self, *contacts: Contact) -> None:
        self.known: list[Contact] | None = list(contacts)  # None: no responder answers.
        self.device_usage: dict[PeerNumber, DeviceUsage] = {}
        self.unconfirmed: list[UnconfirmedHost] = []
        self.questions: list[InspectionQuery] = []
        self.inspected = InspectionReply(0, None)  # for every agent

    def tell(self, agent: int, subject: int, age_s: float = 0.0, state: str = "sent") -> None:
        """Record that an agent was notified about a peer."""
        assert self.known is not None
        self.known.append(Contact(PeerNumber(agent), PeerNumber(subject), age_s, state))

    async def contacts(self, request: bytes) -> bytes:
        await asyncio.sleep(0)
        if self.known is None:
            return b""
        with suppress(msgspec.ValidationError):
            msgspec.msgpack.decode(request, type=PairsQuery)
            pairs = tuple((contact.subject, contact.agent) for contact in self.known)
            return msgspec.msgpack.encode(PairsReply(0, pairs, None))
        with suppress(msgspec.ValidationError):
            msgspec.msgpack.decode(request, type=DeviceUsageQuery)
            return msgspec.msgpack.encode(DeviceUsageReply(0, self.device_usage))
        with suppress(msgspec.ValidationError):
            msgspec.msgpack.decode(request, type=UnconfirmedQuery)
            return msgspec.msgpack.encode(UnconfirmedReply(0, tuple(self.unconfirmed)))
        with suppress(msgspec.ValidationError):
            self.questions.append(msgspec.msgpack.decode(request, type=InspectionQuery))
            return msgspec.msgpack.encode(self.inspected)
        query = msgspec.msgpack.decode(request, type=ContactsQuery)
        matching = [
            contact
            for contact in self.known
            if {query.peer, query.other} - {0} <= {contact.agent, contact.subject}
        ]
        matching.sort(key=lambda contact: contact.age_s)
        return msgspec.msgpack.encode(ContactsReply(0, tuple(matching[: query.limit])))


async def knows_no_unconfirmed_host(request: bytes) -> bytes:
    """Answer as a server that takes part only in the confirmation of revocations."""
    await asyncio.sleep(0)
    with suppress(msgspec.DecodeError):
        msgspec.msgpack.decode(request, type=UnconfirmedQuery)
        return msgspec.msgpack.encode(UnconfirmedReply(0, ()))
    return b""
