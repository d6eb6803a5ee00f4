"""Finds the peers that match the text of a search: anything that the list of peers shows.

A key or a whole address is looked up in the tables' indexes. Words need one scan of the peers. What
is rarely asked for, such as a public endpoint, is tried only if that has found nothing.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from wgmap.identifiers import NO_PEER, PeerNumber, TenantId
from wgmap_cluster.admin.api.paging import ROWS_PER_BATCH, SearchTerm
from wgmap_cluster.admin.fleet import PEERS_PER_BATCH, Fleet, FleetEntry, narrow, status_facet
from wgmap_cluster.peer_config.device_file import DEFAULT_DOMAIN
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import host, is_host
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

_Filter = Callable[[list[FleetEntry]], list[FleetEntry]]


def dns_name(peer: Peer, state: State) -> str | None:
    """Return the name by which a peer's tenant resolves it; None if it has no address."""
    if peer.revoked or not any(map(is_host, peer.spec.prefixes)):
        return None
    tenant = state.tenant(peer.tenant)
    domain = tenant.domain if tenant else ""
    return f"{peer.name.lower()}.{domain or DEFAULT_DOMAIN}"


async def search_peers(
    machine: Machine, fleet: Fleet, term: SearchTerm, facets: list[str], tenant: TenantId | None
) -> list[FleetEntry]:
    """Return the sorted entries of the peers that match a search, and are under all facets."""

    async def scan(keep: _Filter) -> list[FleetEntry]:
        return await narrow(await fleet.select(facets, tenant), keep)

    if not term.words:
        return await fleet.select(facets, tenant)
    # The tables index keys and addresses, but a revoked peer no longer owns its prefixes.
    is_address = term.prefix is not None and is_host(term.prefix)
    wants_revoked = "revoked" in facets or status_facet("revoked") in facets
    if term.key is not None or (is_address and not wants_revoked):
        numbers = await _identified_peers(machine.state, term, tenant)
        if len(numbers) <= ROWS_PER_BATCH:
            found = fleet.select_among(numbers, facets, tenant)
        else:  # Every tenant may use the address, and sorting so many peers would block the loop.
            found = await scan(lambda batch: [one for one in batch if one.peer.number in numbers])
    elif term.prefix is not None:
        found = await scan(partial(_overlapping, term))
    elif b"." in term.words[0]:
        found = await scan(partial(_with_dns_name, machine, term))
    else:
        found = await scan(partial(_with_words, term))
    if found or (term.address is None and term.prefix is None):
        return found
    return await scan(partial(_at_endpoint, machine, term))


async def _identified_peers(
    state: State, term: SearchTerm, tenant: TenantId | None
) -> set[PeerNumber]:
    """Return the numbers of the peers whose key, address or name matches a key or address term."""
    key = term.key or b""
    numbers = {
        state.keys.get(key, NO_PEER),
        state.groups.device_keys.get(key, NO_PEER),
        state.addresses.get(term.address or b"", NO_PEER),
        *state.data_keys.get(key, ()),
    }
    if term.prefix is not None:
        for count, number in enumerate(list(state.names) if tenant is None else [tenant], 1):
            numbers.add(state.names.get(number, {}).get(term.text, NO_PEER))
            numbers.add(state.groups.device_at((number, term.prefix)))
            numbers.update(owner for _, owner in state.owners((number, term.prefix)))
            if count % PEERS_PER_BATCH == 0:
                await asyncio.sleep(0)
    return numbers


def _overlapping(term: SearchTerm, entries: list[FleetEntry]) -> list[FleetEntry]:
    return [
        entry
        for entry in entries
        if term.overlaps(entry.peer.spec.prefixes)
        or entry.peer.control_address == term.address
        or (term.is_partial and term.words[0] in entry.text)
    ]


def _with_words(term: SearchTerm, entries: list[FleetEntry]) -> list[FleetEntry]:
    for word in term.words:
        entries = [entry for entry in entries if word in entry.text]
    return entries


def _with_dns_name(
    machine: Machine, term: SearchTerm, entries: list[FleetEntry]
) -> list[FleetEntry]:
    """Match words also against the DNS names of the peers that have the first word's label."""
    label = term.words[0].partition(b".")[0]
    return [
        entry
        for entry in entries
        if label in entry.text
        and term.words.are_in(
            b"%b %b." % (entry.text, (dns_name(entry.peer, machine.state) or "").encode())
        )
    ]


def _at_endpoint(machine: Machine, term: SearchTerm, entries: list[FleetEntry]) -> list[FleetEntry]:
    mappings_of = machine.state.mappings_of
    return [
        entry
        for entry in entries
        if any(
            (locator.address == term.address and term.port in (None, locator.port))
            or (term.address is None and term.overlaps([host(locator.address)]))
            for mapping in mappings_of(entry.peer.number)
            for locator in mapping.locators
        )
    ]
