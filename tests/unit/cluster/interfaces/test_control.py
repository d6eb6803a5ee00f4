"""The control interface's WireGuard peers are synchronized with the table of peers."""

import asyncio
import contextlib
import errno
import ipaddress
from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import IPv6Address
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from support.fakes.interface import MemoryInterface
from support.waiting import TIMEOUT_S, eventually
from wgmap import clock
from wgmap.addresses import Endpoint, control_address, host_prefix, relay_address
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerNumber, TenantId
from wgmap.wg import kernel
from wgmap.wg.interface import InterfaceConfig, PackedPeers, PeerConfig, WireGuardError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces import control, control_plan, setup
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.control_plan import JOIN_GRACE_S, RESET_KEEPALIVE_S, ControlPlan
from wgmap_cluster.interfaces.endpoints_file import EndpointsFile
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Invitation, Peer, Tenant
from wgmap_cluster.state.state import State
from wgmap_cluster.stream import link_owners

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
HOME = Endpoint(ipaddress.ip_address("192.0.2.11"), 51822)


def key(number: int) -> PublicKey:
    return PublicKey(number.to_bytes(32, "big"))


def address(number: int) -> IPv6Address:
    return control_address(CONTROL, key(number))


def row(number: int, *, revoked: bool = False, key_of: int = 0) -> Peer:
    """Return a peer's row; by default its key and address derive from the same number."""
    of = key_of or number
    return Peer(
        PeerNumber(number),
        f"p{number}",
        bytes(key(of)),
        address(of).packed,
        DEFAULT_TENANT,
        PeerSpec(),
        revoked=revoked,
    )


def called(number: int) -> tuple[PeerConfig, PeerConfig]:
    """Return the change that starts a handshake with a peer at the endpoint HOME."""
    allowed = (host_prefix(address(number)),)
    again = PeerConfig(key(number), HOME, allowed, RESET_KEEPALIVE_S)
    return PeerConfig(key(number), remove=True), again


async def peers_of(device: MemoryInterface) -> list[PackedPeers]:
    return list((await device.dump()).packed_peers())


def saved_in(path: Path) -> dict[bytes, Endpoint]:
    return {key: Endpoint.parse(text) for key, text in EndpointsFile(path).endpoints.items()}


# As in the state machine, two peers never share a key.
changes = st.lists(
    st.builds(
        lambda number, revoked, is_new: row(number, revoked=revoked, key_of=number + 10 * is_new),
        st.integers(1, 9),
        st.booleans(),
        st.booleans(),
    ),
    max_size=30,
)
lost = st.sets(st.integers(1, 9))  # the rows missing after a restore


@given(st.lists(st.tuples(changes, lost), min_size=1, max_size=4), st.sets(st.integers(1, 12)))
async def test_the_interface_converges_to_the_table_of_peers(
    rounds: list[tuple[list[Peer], set[int]]], stale: set[int]
) -> None:
    device = MemoryInterface()
    plan = ControlPlan()
    for number in stale:
        await device.configure(InterfaceConfig(peers=(PeerConfig(key(number), allowed_ips=()),)))
    plan.compare(0.0, await peers_of(device), {})
    table: dict[int, Peer] = {}
    for some, lacking in rounds:
        for value in some:
            plan.put(value)
            table[value.number] = value
        if lacking:
            table = {number: value for number, value in table.items() if number not in lacking}
            plan.replace(table.values())
        while batch := plan.pop_changes():
            await device.configure(InterfaceConfig(peers=batch))
        wanted = {
            PublicKey(value.control_key): (host_prefix(IPv6Address(value.control_address)),)
            for value in table.values()
            if not value.revoked
        }
        assert {k: peer.allowed_ips for k, peer in device.peers.items()} == wanted


async def test_a_server_that_relays_has_a_second_address_for_each_peer() -> None:
    server = key(77)
    device = MemoryInterface()
    plan = ControlPlan(server)
    plan.put(row(1))
    await device.configure(InterfaceConfig(peers=plan.pop_changes()))
    allowed = tuple(map(host_prefix, (address(1), relay_address(server, address(1)))))
    assert device.peers[key(1)].allowed_ips == allowed
    for kept in (allowed, allowed[::-1]):  # devices use their own order
        device.peers[key(1)] = replace(device.peers[key(1)], allowed_ips=kept)
        plan.compare(0.0, await peers_of(device), {})
        assert plan.pop_changes() == ()


def test_a_suspended_peer_loses_the_relay_and_a_deleted_one_its_tunnel() -> None:
    plan = ControlPlan(key(77))
    own = host_prefix(address(1))
    plan.put(structs.replace(row(1), suspended=True))
    assert [change.allowed_ips for change in plan.pop_changes()] == [(own,)]
    plan.put(structs.replace(row(1), tenant=7))
    relay = host_prefix(relay_address(key(77), address(1), TenantId(7)))
    assert [change.allowed_ips for change in plan.pop_changes()] == [(own, relay)]
    plan.remove(PeerNumber(1))
    assert plan.pop_changes() == (PeerConfig(key(1), remove=True),)


def test_the_key_of_a_deleted_peer_is_enrolled_again_while_the_tables_are_read() -> None:
    plan = ControlPlan()
    successor = row(2, key_of=1)
    plan.replace([successor])
    plan.put(row(1))
    plan.remove(PeerNumber(1))
    plan.put(successor)
    assert [(change.key, change.remove) for change in plan.pop_changes()] == [(key(1), False)]


@pytest.mark.parametrize("is_deleted_first", [False, True])
async def test_the_packets_of_a_key_that_is_enrolled_again_count_for_its_new_peer(
    *, is_deleted_first: bool
) -> None:
    device = MemoryInterface()
    plan = ControlPlan()
    plan.put(row(1))
    await device.configure(InterfaceConfig(peers=plan.pop_changes()))

    async def senders(rx_bytes: int) -> list[PeerNumber]:
        device.peers[key(1)] = replace(device.peers[key(1)], rx_bytes=rx_bytes)
        return list(plan.read(await peers_of(device), 0.0).senders)

    assert [await senders(1), await senders(2)] == [[], [1]]
    if is_deleted_first:
        plan.remove(PeerNumber(1))
    plan.replace([row(2, key_of=1)])
    assert await senders(3) == [2]
    assert not any(change.remove for change in plan.pop_changes())


@pytest.mark.parametrize(("hosts", "resets_per_s"), [(10, 2), (200, 2), (1000, 10)])
def test_a_large_fleet_is_reset_at_a_faster_pace(
    monkeypatch: pytest.MonkeyPatch, hosts: int, resets_per_s: int
) -> None:
    monkeypatch.setattr(control_plan, "MIN_RESETS_PER_S", 2)
    plan = ControlPlan()
    plan.replace(map(row, range(1, hosts + 1)))
    assert control_plan.MAX_BATCH_RESETS / plan.reset_pause_s == resets_per_s


def test_plain_lisp_clients_get_no_wireguard_peer() -> None:
    plan = ControlPlan()
    plan.put(Peer(PeerNumber(1), "oor", b"", address(1).packed, DEFAULT_TENANT, PeerSpec()))
    assert plan.pop_changes() == ()


async def test_an_invitations_tunnel_is_reset_after_use_for_the_next_host() -> None:
    """A used tunnel forgets its host, whatever that host's clock says, and starts no handshake."""
    device = MemoryInterface()
    plan = ControlPlan()
    keys = (bytes(key(7)),)
    addresses = (address(7).packed,)
    invitation = Invitation(
        "i1", "{host}", DEFAULT_TENANT, PeerSpec(), keys, addresses, 60.0, 1, replaces=NO_PEER
    )
    plan.replace([row(1), invitation])
    await device.configure(InterfaceConfig(peers=plan.pop_changes()))
    assert {*device.peers} == {key(1), key(7)}
    at_home = tuple(PeerConfig(key(number), HOME) for number in (1, 7))
    await device.configure(InterfaceConfig(peers=at_home))
    assert dict(plan.endpoints(await peers_of(device))) == {key(1): str(HOME)}
    plan.compare(0.0, await peers_of(device), {})
    forgotten, again = plan.pop_resets()
    assert (forgotten, again.endpoint) == (PeerConfig(key(7), remove=True), None)
    plan.put(structs.replace(invitation, joined=1), 10.0)
    plan.reset_used_invitations(10.0 + JOIN_GRACE_S / 2)
    assert not plan.pop_resets(), "the host still waits for its answer"
    plan.reset_used_invitations(10.0 + JOIN_GRACE_S)
    assert plan.pop_resets() == (forgotten, again)
    plan.remove("i1")
    assert plan.pop_changes() == (PeerConfig(key(7), remove=True),)


class Rig:
    """The control interface under test, with its fake WireGuard device, table and clock."""

    def __init__(self, directory: Path) -> None:
        self.device = MemoryInterface()
        self.machine = Copy()
        self.now = 1000.0
        self.saved = directory / "control-endpoints"
        self.peers = ControlPeers(self.device.open, self.machine, self.saved)
        self.readings: list[list[PeerNumber]] = []  # the senders of each

    def _on_packets(self, senders: PeerSet, _after: float) -> None:
        self.readings.append(list(senders))

    def put(self, *rows: Peer | Tenant | Invitation) -> None:
        self.machine.put(self.machine.index + 1, rows)

    def restore(self, *rows: Peer) -> None:
        """Replace the whole table."""
        self.machine.state = State()
        for peer in rows:
            self.machine.state.put(peer)
        self.machine.changes.restart(self.machine.index + 1)

    def seen(self, number: int, handshake: float = 1.0) -> None:
        """Give a peer the endpoint HOME and a handshake."""
        known = self.device.peers[key(number)]
        self.device.peers[key(number)] = replace(
            known, endpoint=HOME, last_handshake=handshake, rx_bytes=known.rx_bytes + 148
        )

    @contextlib.asynccontextmanager
    async def running(self, *numbers: int) -> AsyncIterator[None]:
        """Run with these peers; yield once the device has exactly these peers."""
        self.put(*map(row, numbers))
        task = asyncio.create_task(self.peers.run(self._on_packets, max_interval_s=0.01))
        try:
            await self.has(*numbers)
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def has(self, *numbers: int) -> None:
        """Wait until the device has these peers and no others."""
        await eventually(lambda: self.device.peers.keys() == set(map(key, numbers)))


@pytest.fixture
def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rig:
    rig = Rig(tmp_path)
    monkeypatch.setattr(clock, "now", lambda: rig.now)
    monkeypatch.setattr(control, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(control, "MIN_READING_PAUSE_S", 0.01)
    monkeypatch.setattr(setup, "RETRY_S", 0.01)
    return rig


async def test_peer_changes_reach_the_interface_in_bounded_batches(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_plan, "MAX_BATCH_PEERS", 5)
    async with rig.running(*range(1, 13)):
        assert [len(request.peers) for request in rig.device.log] == [5, 5, 2]
        rig.put(row(1, revoked=True), row(2, revoked=True))
        await rig.has(*range(3, 13))


async def test_peers_left_by_an_earlier_process_are_reconciled_not_flushed(rig: Rig) -> None:
    async with rig.running(1, 2):
        rig.seen(1)
    rig.device.log.clear()
    rig.restore()
    async with rig.running(1, 3):
        pass
    assert rig.device.peers[key(1)].endpoint == HOME
    assert key(1) not in {peer.key for request in rig.device.log for peer in request.peers}


async def test_the_interface_is_reopened_and_synchronized_after_enobufs(rig: Rig) -> None:
    async with rig.running(1):
        rig.device.refuses = errno.ENOBUFS
        rig.put(row(2))
        await eventually(lambda: rig.device.refuses is None, "it was closed and opened again")
        await rig.has(1, 2)


async def test_revoked_peers_are_removed_even_from_a_full_interface(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """wireguard-go holds 65,536 peers, and aborts a request at the first peer beyond that."""
    monkeypatch.setattr(control_plan, "MAX_BATCH_PEERS", 5)
    apply = rig.device._apply

    def apply_unless_full(change: PeerConfig) -> None:
        if change.key not in rig.device.peers and not change.remove and len(rig.device.peers) > 9:
            raise WireGuardError("wg", errno.EINVAL, "too many peers")
        apply(change)

    monkeypatch.setattr(rig.device, "_apply", apply_unless_full)
    async with rig.running(*range(1, 11)):
        rig.put(*map(row, range(11, 100)))
        rig.put(*(row(number, revoked=True) for number in range(1, 11)))
        await eventually(lambda: not rig.device.peers.keys() & set(map(key, range(1, 11))))


async def test_a_recreated_interface_soon_gets_its_peers_back(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = 1
    monkeypatch.setattr(control, "interface_index", lambda _: index)
    async with rig.running(1, 2):
        rig.device.peers.clear()
        index = 2
        await rig.has(1, 2)


async def test_silent_peers_are_reset_at_their_last_endpoints_in_small_batches(rig: Rig) -> None:
    clients = range(1, 2 * control_plan.MAX_BATCH_RESETS)
    async with rig.running(*clients):
        for number in clients:
            rig.seen(number)
        rig.now += control.FULL_SYNC_INTERVAL_S
        await eventually(rig.saved.exists, "the device was compared")
        rig.device.log.clear()

        def resets() -> list[int]:
            return [sum(peer.remove for peer in request.peers) for request in rig.device.log]

        rig.now += SESSION_TIMEOUT_S + 1  # as when the machine was suspended
        await eventually(lambda: sum(resets()) == len(clients))
        assert max(resets()) == control_plan.MAX_BATCH_RESETS
        assert set(called(1)) <= {peer for request in rig.device.log for peer in request.peers}


async def test_a_full_sync_compares_the_dump_of_a_reading(rig: Rig) -> None:
    async with rig.running(1, 2):
        await rig.peers.count_reachable()  # A peer's first reading does not count.
        rig.seen(2)
        await eventually(lambda: [2] in rig.readings)
        rig.now += control.FULL_SYNC_INTERVAL_S
        await eventually(rig.saved.exists, "the device was compared")
        await eventually(lambda: rig.device.reads == len(rig.readings), "each dump was a reading")


async def test_readings_go_on_while_the_resets_after_a_reboot_delay_the_next_full_sync(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_plan, "MAX_BATCH_RESETS", 1)
    monkeypatch.setattr(control_plan, "MIN_RESETS_PER_S", 0)  # The second reset is due after 50 s.
    rig.saved.write_text(f"{key(1)} {HOME}\n{key(2)} {HOME}\n")
    rig.peers = ControlPeers(rig.device.open, rig.machine, rig.saved)
    rig.put(row(1))
    async with rig.running(2):
        rig.now += control.MAX_FULL_SYNC_INTERVAL_S
        readings = len(rig.readings)
        await eventually(lambda: len(rig.readings) > readings + 2)
        assert rig.device.peers.keys() == {key(2)}
        assert rig.peers.is_filling


async def test_only_enrolled_peers_with_a_recent_handshake_count_as_reachable(rig: Rig) -> None:
    assert await rig.peers.count_reachable() is None, "nobody has looked"
    async with rig.running(1, 2):
        assert await rig.peers.count_reachable() == 0
        await rig.device.configure(InterfaceConfig(peers=(PeerConfig(key(3)),)))
        for number in (2, 3):
            rig.seen(number, handshake=1e12)
        assert await rig.peers.count_reachable() == 1
        rig.restore()
        rig.now += control.FULL_SYNC_INTERVAL_S
        await rig.has()
        rig.restore(row(1), row(2))
        await rig.has(1, 2)
        assert await rig.peers.count_reachable() == 0, "it lost its session"


async def test_the_reachable_agents_are_unknown_while_the_interface_cannot_be_opened(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "MIN_READING_PAUSE_S", 10 * TIMEOUT_S)
    monkeypatch.setattr(setup, "RETRY_S", 10 * TIMEOUT_S)
    async with rig.running(1):
        assert rig.peers.reachable == 0
        rig.device.refuses = errno.ENODEV
        rig.put(row(2))
        await eventually(lambda: rig.peers.reachable is None)


async def test_the_tls_listener_learns_the_tenants_of_its_links(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "MIN_READING_PAUSE_S", 10 * TIMEOUT_S)  # Only the test reads.
    rig.peers = ControlPeers(rig.device.open, rig.machine, rig.saved, tls_directory=tmp_path)
    link = Endpoint(link_owners.SOURCE_NETWORK[5], 40000)
    async with rig.running(1, 2):
        rig.put(structs.replace(row(2), tenant=7))
        for number in (1, 2):
            rig.seen(number, handshake=1e12)
        rig.device.peers[key(2)] = replace(rig.device.peers[key(2)], endpoint=link)
        assert await rig.peers.count_reachable() == 2, "the listener need not run"
        with link_owners.listen(tmp_path) as listener:
            await rig.peers.count_reachable()
            assert link_owners.decode(listener.recv(100)) == {link: (7, hash(key(2)))}
            tunnel = (bytes(key(3)),), (address(3).packed,)
            rig.put(
                Invitation(
                    "i", "{host}", TenantId(8), PeerSpec(), *tunnel, 60.0, 1, replaces=NO_PEER
                )
            )
            await rig.has(1, 2, 3)
            rig.seen(3, handshake=1e12)
            invited = Endpoint(link.address, 40001)
            rig.device.peers[key(3)] = replace(rig.device.peers[key(3)], endpoint=invited)
            await rig.peers.count_reachable()
            assert link_owners.decode(listener.recv(100)) == {
                link: (7, hash(key(2))),
                invited: (8, hash(key(3))),
            }


class TestAfterReboot:
    async def test_after_a_reboot_handshakes_are_initiated_to_the_saved_endpoints(
        self, rig: Rig
    ) -> None:
        async with rig.running(1, 2):
            rig.seen(1)
            rig.now += control.FULL_SYNC_INTERVAL_S
            await eventually(rig.saved.exists)
        again = Rig(rig.saved.parent)
        again.now = rig.now
        async with again.running(1, 2, 3):
            assert again.device.log[-1].peers == called(1)
            rig.now += control.FULL_SYNC_INTERVAL_S
            await eventually(lambda: again.device.peers[key(1)].keepalive_s == 0)
            assert again.device.peers[key(1)].endpoint == HOME

    async def test_saved_endpoints_survive_a_second_reboot_soon_after_the_first(
        self, rig: Rig
    ) -> None:
        rig.saved.write_text(f"{key(1)} {HOME}\n{key(9)} {HOME}\n")  # that one was revoked since
        async with Rig(rig.saved.parent).running(1):
            pass
        assert saved_in(rig.saved) == {key(1): HOME}

    async def test_a_stop_saves_the_endpoints_that_no_full_sync_has_seen(
        self, rig: Rig, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(control, "LAST_SAVE_S", TIMEOUT_S)  # for a busy machine
        async with rig.running(1):
            rig.seen(1)
            assert not rig.saved.exists()
        assert saved_in(rig.saved) == {key(1): HOME}

    async def test_a_frozen_interface_does_not_keep_the_server_from_stopping(
        self, rig: Rig, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(control, "LAST_SAVE_S", 0.01)
        async with rig.running(1):
            rig.seen(1)
            monkeypatch.setattr(rig.device, "dump", asyncio.Event().wait)
        assert saved_in(rig.saved) == {}

    async def test_a_restarted_daemon_initiates_no_handshakes(self, rig: Rig) -> None:
        async with rig.running(1):
            pass
        rig.saved.write_text(f"{key(1)} {HOME}\n")
        reads = rig.device.reads
        rig.device.log = []
        rig.peers = ControlPeers(rig.device.open, rig.machine, rig.saved)
        async with rig.running(1):
            await eventually(lambda: rig.device.reads > reads)
        assert rig.device.log == []

    def test_damage_in_the_endpoints_file_is_ignored(self, rig: Rig) -> None:
        assert saved_in(rig.saved) == {}
        rig.saved.write_bytes(b"\xff\x00 nonsense\n" + f"{key(1)} {HOME}\n".encode())
        assert saved_in(rig.saved) == {key(1): HOME}

    async def test_a_peer_with_an_invalid_saved_endpoint_is_added_without_one(
        self, rig: Rig
    ) -> None:
        rig.saved.write_text(f"{key(1)} nowhere\n")
        again = Rig(rig.saved.parent)
        async with again.running(1):
            assert again.device.peers[key(1)].endpoint is None

    @pytest.mark.slow
    def test_the_longest_endpoints_of_a_full_interface_are_loaded(self, rig: Rig) -> None:
        longest = f"[{':'.join(8 * ['ffff'])}%4294967295]:65535"
        seen = ((number.to_bytes(32), longest) for number in range(kernel.MAX_PEERS))
        EndpointsFile(rig.saved).save(seen)
        loaded = EndpointsFile(rig.saved).endpoints
        assert (len(loaded), set(loaded.values())) == (kernel.MAX_PEERS, {longest})

    async def test_a_full_disk_does_not_stop_the_synchronization_of_peers(
        self, tmp_path: Path, rig: Rig
    ) -> None:
        rig.peers = ControlPeers(rig.device.open, rig.machine, tmp_path / "no" / "folder")
        async with rig.running(1):
            pass


async def test_the_hosts_of_a_suspended_tenant_have_no_relay(rig: Rig) -> None:
    def count_addresses() -> list[int]:
        return [len(rig.device.peers[key(number)].allowed_ips) for number in (1, 2)]

    rig.peers = ControlPeers(rig.device.open, rig.machine, rig.saved, relay=key(77))
    rig.put(Tenant(TenantId(7), suspended=True))
    async with rig.running(1):
        rig.put(structs.replace(row(2), tenant=7))
        await rig.has(1, 2)
        assert count_addresses() == [2, 1]
        rig.put(Tenant(TenantId(7)))
        await eventually(lambda: count_addresses() == [2, 2])
        rig.put(Tenant(TenantId(7), suspended=True))
        await eventually(lambda: count_addresses() == [2, 1])
