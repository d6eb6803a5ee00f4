"""The index of the fleet against a model that scans the tables, on a simulated clock."""

import asyncio
import ipaddress
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeAlias
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.admin_cluster import found
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    enrol,
    key,
    load_snapshot,
    prefix,
    register,
    set_tenant,
)
from support.fakes.cluster_log import ClusterLog
from wgmap.addresses import prefix_from_bytes
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.admin import fleet, metrics
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.executor import Executor
from wgmap_cluster.admin.api.paging import Page
from wgmap_cluster.admin.api.peers import Peers
from wgmap_cluster.admin.fleet import Fleet, natural_order, peer_state
from wgmap_cluster.state.commands import (
    Command,
    DeletePeer,
    Enrol,
    Expire,
    NewPeer,
    Revoke,
    SetPeer,
    SetPresence,
    SetSuspended,
    SetTenant,
    SuspendTenant,
)
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer, Presence, Role
from wgmap_cluster.stream.notes import ClusterTime

NAMES = ("cpe", "cpe-1", "CPE-2", "cpe-7", "cpe-007", "cpe-10", "cpe-10a", "cpe1", "web")  # sorted
TENANTS = (0, 2, 10)
POOLS = ("10.66.0.0/28", "10.66.0.16/28")
ACTIONS = (
    *("enrol", "enrol", "enrol", "change", "register", "presence", "wait", "suspend", "resume"),
    *("revoke", "delete", "pool", "snapshot", "step", "check"),
)
Step: TypeAlias = tuple[str, int, str, int, tuple[str, ...]]
STEPS = st.tuples(
    st.sampled_from(ACTIONS),
    st.integers(0, 50),  # chooses the peer, the time or the pool
    st.sampled_from(NAMES),
    st.sampled_from(TENANTS),
    st.sampled_from([(), ("gold",), ("site=1",), ("gold", "site=2")]),
)
QUERIES = st.fixed_dictionaries(
    {},
    optional={
        "tenant": st.sampled_from(TENANTS),
        "state": st.sampled_from(["registered", "enrolled", "suspended", "revoked"]),
        "online": st.booleans(),
        "tag": st.sampled_from([("gold",), ("site",), ("gold", "site=2")]),
        "search": st.sampled_from(["E-1", "gol", "10.66.0.2", "10.66.0.0/30"]),
    },
)


class World:
    """A state machine with its index, and the model's own record of the online peers."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.time = 0.0
        self.online: dict[int, bool] = {}
        self.machine = self.driver.machine
        for tenant in TENANTS:
            self.driver.done(set_tenant(tenant, pool=(prefix(POOLS[0]),)))

    def start(self) -> None:
        self.fleet = Fleet(self.machine)
        log = ClusterLog(self.machine)
        self.peers = Peers(
            self.machine, Executor("ms1", self.machine, log).execute, self.fleet, ClusterTime(log)
        )

    def take(self, step: Step) -> None:
        action, choice, name, tenant, tags = step
        state = self.machine.state
        if action == "enrol":
            number = state.cluster.last_peer + 1  # It is also that of its key and its address.
            spec = PeerSpec((prefix(f"10.66.0.{number}/32"),), tags=tags)
            self.driver.apply(Enrol((NewPeer(name, TenantId(tenant), spec, key(number)),), ORIGIN))
        elif action == "wait":
            self.time += 4 * choice
            self.driver.done(Expire(self.time, tuple(state.peers)))
        elif action == "pool":
            self.driver.done(SetTenant(TenantId(tenant), ORIGIN, pool=(prefix(POOLS[choice % 2]),)))
        elif action == "snapshot":
            load_snapshot(self.machine, self.machine.snapshot())
        elif action == "step":
            self.fleet.step()
        elif state.peers:
            self.change(list(state.peers.values())[choice % len(state.peers)], step)

    def change(self, peer: Peer, step: Step) -> None:
        action, _, name, tenant, tags = step
        spec = replace(peer.spec, tags=tags)
        registration = register(peer.number, 1, f"10.66.0.{peer.number}/32", ttl=1)
        commands: dict[str, Command] = {
            "change": SetPeer(
                peer.number, name, peer.control_key, spec, ORIGIN, move_to=TenantId(tenant)
            ),
            "register": replace(registration, tenant=peer.tenant),
            "suspend": SetSuspended(peer.name, peer.tenant, True, ORIGIN),
            "resume": SetSuspended(peer.name, peer.tenant, False, ORIGIN),
            "revoke": Revoke(peer.name, ORIGIN, tenant=peer.tenant),
            "delete": DeletePeer(peer.name, peer.tenant, ORIGIN),
        }
        if action in commands:
            self.driver.apply(commands[action])
        elif action == "presence":
            online = not self.online.get(peer.number)
            self.online[peer.number] = online
            self.driver.done(SetPresence((Presence(peer.number, online, 0),)))

    def is_online(self, peer: Peer) -> bool | None:
        return None if peer.revoked else self.online.get(peer.number)

    def matches(self, peer: Peer, query: dict[str, Any]) -> bool:
        state = peer_state(self.machine.state, peer)
        search = query.get("search", "").lower()
        is_found = any(search in text.lower() for text in (peer.name, *peer.spec.tags))
        if search.startswith("10."):
            is_owner = not peer.revoked or "/" in search or query.get("state") == "revoked"
            own = prefix_from_bytes(peer.spec.prefixes[0])
            is_found = is_owner and ipaddress.ip_network(search).overlaps(own)
        keys = [tag.partition("=")[0] for tag in peer.spec.tags]
        return (
            is_found
            and query.get("tenant") in (None, peer.tenant)
            and query.get("state") in (None, state)
            and query.get("online") in (None, self.is_online(peer))
            and set(query.get("tag", ())) <= {*peer.spec.tags, *keys}
        )

    async def check(self, queries: Sequence[dict[str, Any]]) -> None:
        await self.fleet.settle()
        state = self.machine.state
        peers = sorted(state.peers.values(), key=lambda row: (NAMES.index(row.name), row.tenant))
        for query in ({}, {"online": True}, *queries):
            expected = [
                (
                    peer.name,
                    state.tenant_label(peer.tenant),
                    self.is_online(peer),
                )
                for peer in peers
                if self.matches(peer, query)
            ]
            listed: list[tuple[str, str, bool]] = []
            after: str | None = ""
            while after is not None:
                page = await self.peers.list_peers(**query, after=after, limit=2)
                assert isinstance(page, Page)
                assert page.total == len(expected), query
                listed += [(row["name"], row["tenant"], row["online"]) for row in page.rows]
                after = page.after
            assert listed == expected, query
        for tenant in TENANTS:
            pool = prefix_from_bytes(state.tenants[TenantId(tenant)].pool[0])
            own = (peer for peer in peers if peer.tenant == tenant and not peer.revoked)
            used = sum(pool.overlaps(prefix_from_bytes(peer.spec.prefixes[0])) for peer in own)
            assert self.fleet.pool_usage(TenantId(tenant)) == (tenant, 14, max(0, 14 - used))


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(STEPS, min_size=20, max_size=50), st.lists(QUERIES, min_size=3, max_size=6))
def test_the_index_agrees_with_a_scan_of_the_tables(
    steps: list[Step], queries: list[dict[str, Any]]
) -> None:
    world = World()

    async def play() -> None:
        world.start()
        for step in steps:
            if step[0] == "check":
                await world.check(queries)
            else:
                world.take(step)
        await world.check(queries)

    with patch.multiple(fleet, PEERS_PER_BATCH=2, ENTRIES_PER_BATCH=2):
        asyncio.run(play())


NAME_PARTS = st.sampled_from("abc._-") | st.builds(
    "{}{}".format, st.integers(1, 10**12 - 1), st.sampled_from("abc")
)


@given(st.lists(st.lists(NAME_PARTS, max_size=4).map(lambda parts: "a" + "".join(parts))))
def test_peer_names_are_sorted_in_natural_numeric_order(names: list[str]) -> None:
    def padded(name: str) -> str:
        return re.sub("[0-9]+", lambda digits: digits[0].zfill(12), name)

    assert sorted(names, key=lambda name: natural_order(name, DEFAULT_TENANT)) == sorted(
        names, key=padded
    )


@pytest.mark.parametrize(
    ("change", "indexed"),
    [
        (SetTenant(TenantId(2), ORIGIN, description="Acme"), 0),
        (SetTenant(TenantId(2), ORIGIN, pool=(prefix(POOLS[1]),)), 2),
        (SuspendTenant(TenantId(2), True, ORIGIN), 2),
    ],
)
async def test_a_change_of_a_tenant_indexes_its_peers_only_if_it_concerns_them(
    change: Command, indexed: int
) -> None:
    world = World()
    for name in NAMES[:2]:
        world.take(("enrol", 0, name, 2, ()))
    world.start()
    await world.fleet.settle()
    world.driver.done(change)
    with patch.object(world.fleet, "_update", wraps=world.fleet._update) as update:
        await world.check([{"state": "suspended"}])
    assert update.call_count == indexed


async def test_a_peer_moved_to_another_tenant_during_a_search_is_not_shown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fleet, "ENTRIES_PER_BATCH", 1)
    world = World()
    world.start()
    for name in ("cpe-1", "cpe-7"):
        world.take(("enrol", 0, name, 2, ()))
    search = asyncio.create_task(
        world.peers.list_peers(search="cpe", limit=1, caller=Caller(Role.READ, TenantId(2)))
    )
    await asyncio.sleep(0)  # It has found the first peer.
    world.take(("change", 0, "web", 10, ()))
    page = await search
    assert isinstance(page, Page)
    assert [row["name"] for row in page.rows] == ["cpe-7"]


async def test_status_and_metrics_warn_before_an_address_pool_is_exhausted(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "unused.sock")
    await cluster.apply(SetTenant(TenantId(7), ORIGIN, pool=(prefix("10.66.0.0/29"),), name="acme"))
    seen = []
    for number in range(1, 7):
        await cluster.apply(enrol(f"a{number}", number, f"10.66.0.{number}/32", tenant=7))
        status = cluster.api.status.show_status()
        *_, low_pools = metrics._fleet_families(cluster.machine.state, cluster.api.fleet)
        seen += [
            (number, warning["what"], sample.value)
            for warning, sample in zip(status["warnings"], low_pools.samples, strict=True)
        ]
        assert status["health"]["state"] == "healthy"
    assert seen == [
        (5, "the pool of tenant acme has 1 of 6 addresses left", 1),
        (6, "the pool of tenant acme is empty", 0),
    ]
