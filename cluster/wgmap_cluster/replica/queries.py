"""Finds the responders that can answer an operator's query, and merges their replies."""

from collections.abc import Sequence
from operator import attrgetter

from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import (
    MAX_CONTACTS,
    ContactsQuery,
    ContactsReply,
    DeviceUsageQuery,
    DeviceUsageReply,
    InspectionQuery,
    PairsQuery,
    Query,
    Reply,
    UnconfirmedQuery,
    UnconfirmedReply,
)
from wgmap_cluster.stream.shards import Shard


def shards_for(query: Query, state: State, shards: list[Shard]) -> list[Shard]:
    """Return those of a server's shards whose responders must answer a query."""
    if isinstance(query, ContactsQuery | UnconfirmedQuery) and not query.peer:
        return shards
    tenants = _tenants_in(query, state)
    return [shard for shard in shards if any(map(shard.has, tenants))]


def merge_replies(query: Query, replies: Sequence[Reply]) -> Reply:
    """Return the server's reply to a query, given one reply for each shard of ``shards_for``."""
    first = replies[0]
    match query:
        case ContactsQuery():
            lists = (reply.contacts for reply in replies if isinstance(reply, ContactsReply))
            contacts = sorted((each for own in lists for each in own), key=attrgetter("age_s"))
            return ContactsReply(first.number, tuple(contacts[: min(query.limit, MAX_CONTACTS)]))
        case DeviceUsageQuery():
            tables = (reply.by_device for reply in replies if isinstance(reply, DeviceUsageReply))
            usage = {device: each for table in tables for device, each in table.items()}
            return DeviceUsageReply(first.number, usage)
        case PairsQuery() | InspectionQuery():
            return first
        case UnconfirmedQuery():
            parts = (reply.hosts for reply in replies if isinstance(reply, UnconfirmedReply))
            return UnconfirmedReply(first.number, tuple(each for own in parts for each in own))


def _tenants_in(query: Query, state: State) -> set[TenantId]:
    match query:
        case ContactsQuery():
            return {_tenant_of(state, query.peer)}
        case InspectionQuery():
            return {_tenant_of(state, query.agent)}
        case PairsQuery() | UnconfirmedQuery():
            return {query.tenant}
        case DeviceUsageQuery():
            return {_tenant_of(state, device) for device in query.devices} or {DEFAULT_TENANT}


def _tenant_of(state: State, number: PeerNumber) -> TenantId:
    peer = state.peers.get(number)
    return peer.tenant if peer else DEFAULT_TENANT
