"""Groups, their members and devices, and the mappings of the member that holds a group."""

import pytest
from msgspec.structs import replace

from support.builders.groups import FLOATING, GATEWAY, add, device, group, hold, member
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    enrol,
    key,
    new,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerNumber, TenantId
from wgmap_cluster.admin.backup import KEPT, ROWS_BYTES, RowConverter
from wgmap_cluster.state import groups, pools
from wgmap_cluster.state.commands import (
    Command,
    DeletePeer,
    Expire,
    Invite,
    Join,
    NewPeer,
    Reason,
    Refused,
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
    Revoke,
    SetSuspended,
)
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.peers import new_row
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import is_newer, pack, table_of

POOLS = "10.66.0.0/24", "fd66::1:0/112"
GROUP_PREFIXES = {*POOLS, "10.66.0.1/32", "fd66::1:1/128"}
OTHER_GATEWAY = replace(GATEWAY, gateway_key=key(901))


@pytest.fixture
def driver() -> Driver:
    """Return a cluster with the gateway's group "gw", registered members a1 and a2, and phone."""
    made = Driver()
    made.done(set_tenant(7))
    made.done(add(group("gw", *POOLS)))
    made.done(add(member("a1", 1, "10.66.1.1/32"), member("a2", 2, "10.66.1.2/32")))
    made.done(add(device("phone", 10)))
    made.done(register(1, 5, "10.66.1.1/32"))
    made.done(register(2, 5, "10.66.1.2/32", at="192.0.2.12"))
    return made


def prefixes_of(driver: Driver, name: str) -> set[str]:
    peer = driver.machine.state.peer(name)
    assert peer is not None
    return set(map(text, peer.spec.prefixes))


def holders(driver: Driver) -> dict[str, int]:
    """Return the number of the peer that has the mapping of each prefix but the members' own."""
    mappings = driver.machine.state.mappings.values()
    found = {text(mapping.prefix): mapping.peer for mapping in mappings}
    return {name: peer for name, peer in found.items() if not name.startswith("10.66.1.")}


def refusal(driver: Driver, command: Command) -> str:
    result = driver.apply(command)
    assert isinstance(result, Refused), result
    return str(result)


def test_a_gateway_has_the_first_addresses_and_devices_get_the_next(driver: Driver) -> None:
    assert prefixes_of(driver, "gw") == GROUP_PREFIXES
    assert prefixes_of(driver, "phone") == {"10.66.0.2/32", "fd66::1:2/128"}
    assert driver.done(add(group("gw", *POOLS), device("phone", 10))).count == 0
    driver.done(DeletePeer("phone", DEFAULT_TENANT, ORIGIN))
    batch = new("host", 3, "10.66.0.3/32"), device("box", 11, "10.66.0.4/30"), device("pad", 12)
    driver.done(add(*batch, device("tv", 13)))
    assert prefixes_of(driver, "box") == {"10.66.0.4/30", "10.66.0.8/32", "fd66::1:8/128"}
    assert prefixes_of(driver, "pad") == {"10.66.0.9/32", "fd66::1:9/128"}
    assert prefixes_of(driver, "tv") == {"10.66.0.10/32", "fd66::1:a/128"}


def search_pauses(driver: Driver) -> int:
    """Count the pauses in the search for a new device's addresses."""
    state = driver.machine.state
    return len(list(groups.Admission(state).search(new_row(state, device("new", 11), NO_PEER))))


def test_a_full_pool_is_refused_and_a_freed_address_is_found_in_few_steps(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, "STEPS_PER_SLICE", 16)
    driver.done(add(*(device(f"d{number}", 1000 + number) for number in range(252))))
    assert "no address of group gw is free" in refusal(driver, add(device("late", 11)))
    driver.done(DeletePeer("d200", DEFAULT_TENANT, ORIGIN))
    assert not search_pauses(driver)
    driver.done(add(device("late", 11)))
    assert "10.66.0.203/32" in prefixes_of(driver, "late")


def test_finding_a_new_devices_address_takes_one_step_even_with_many_devices(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, "STEPS_PER_SLICE", 1)
    driver.done(add(*(device(f"d{number}", 1000 + number) for number in range(100))))
    assert not search_pauses(driver)


def test_a_host_that_joins_gets_no_address_of_a_group(driver: Driver) -> None:
    driver.done(
        Invite(
            "i",
            "h",
            DEFAULT_TENANT,
            PeerSpec(group=PeerNumber(1)),
            (key(50),),
            60,
            1,
            False,
            ORIGIN,
        )
    )
    driver.done(Join("i", key(51), "h", ORIGIN))
    assert "10.66.1.0/32" in prefixes_of(driver, "h")
    assert len(driver.machine.state.groups.members(PeerNumber(1))) == 3


@pytest.mark.parametrize(
    ("peers", "cause"),
    [
        ([device("d", 1)], "the key is taken: by peer a1"),
        ([device("d", 99)], "the key is taken: by peer a1"),  # its data key
        ([device("d", 10)], "the key is taken: by peer phone"),
        ([device("d", 900)], "the key is taken: by peer gw"),
        ([device("d", 221)], "the key is taken: by server ms1"),
        ([device("d", 11), device("e", 11)], "the key is taken: e: by an earlier peer"),
        ([new("h", 10)], "the control key is taken: by peer phone"),
        ([group("g", "10.66.9.0/24")], "the key is taken: by peer gw"),
        ([device("d", 11, "10.66.9.1/32")], "outside the pools of group gw"),
        ([device("d", 11, "10.66.0.1/32")], "overlaps a prefix of group gw"),
        ([device("d", 11, "10.66.0.0/31")], "overlaps a prefix of group gw"),
        ([device("d", 11, "10.66.0.2/31")], "overlaps a prefix of device phone"),
        ([device("d", 11, "10.66.0.8/30", "10.66.0.9/32")], "its prefixes overlap"),
        ([device("d", 11, "10.66.0.8/30"), device("e", 12, "10.66.0.9/32")], "an earlier peer"),
        ([device("d", 11, "10.66.0.8/30"), new("h", 12, "10.66.0.9/32")], "an earlier peer"),
        ([new("h", 12, "10.66.0.9/32"), device("d", 11, "10.66.0.8/30")], "an earlier peer"),
        ([new("h", 12, "10.66.0.8/30"), device("d", 11, "10.66.0.9/32")], "an earlier peer"),
        ([new("h", 12, "10.66.0.0/25")], "overlaps a prefix of device phone"),
        ([group("g", "10.66.0.128/25", settings=OTHER_GATEWAY)], "the pool of another group"),
        ([group("g", "10.66.0.0/20", settings=OTHER_GATEWAY)], "the pool of another group"),
        ([device("d", 11, of=0)], "a device needs a group"),
        ([device("d", 11, of=2)], "no such group"),
        ([device("d", 11, tenant=7)], "no such group"),
        ([member("h", 11, of=4)], "no such group"),
        ([device("d", 11, ephemeral=True)], "cannot be ephemeral"),
        ([replace(device("d", 11), control_key=key(12))], "has no control key"),
        ([group("g", settings=GroupSpec())], "a group needs a prefix"),
        ([group("g", "10.66.9.0/24", settings=GroupSpec(b"", key(5)))], "needs an address"),
        ([group("g", "10.66.9.1/32", settings=OTHER_GATEWAY)], "needs a network"),
        (
            [NewPeer("g", DEFAULT_TENANT, PeerSpec(as_group=GroupSpec(), group=PeerNumber(1)))],
            "cannot be a member",
        ),
        (
            [NewPeer("h", DEFAULT_TENANT, PeerSpec(group=PeerNumber(1)), b"", FLOATING.packed)],
            "a plain LISP client",
        ),
        ([member(f"m{number}", 20 + number) for number in range(15)], "has 16 members"),
    ],
)
def test_an_invalid_group_member_or_device_is_refused_with_the_cause(
    driver: Driver, peers: list[NewPeer], cause: str
) -> None:
    assert cause in refusal(driver, add(*peers))


@pytest.mark.parametrize("malformed", [b"short", bytes(32)])
def test_a_malformed_device_key_is_rejected_when_the_command_is_built(malformed: bytes) -> None:
    with pytest.raises(ValueError, match="not a WireGuard public key"):
        NewPeer("d", DEFAULT_TENANT, PeerSpec(group=PeerNumber(1), device_key=malformed))


def test_a_revoked_devices_key_stays_barred_and_its_name_is_hidden_from_other_tenants(
    driver: Driver,
) -> None:
    driver.done(add(group("g", "10.66.0.0/24", settings=OTHER_GATEWAY, tenant=7)))
    foreign = add(device("d", 10, of=5, tenant=7))
    assert refusal(driver, foreign) == "the key is taken"
    driver.done(Revoke("phone", ORIGIN))
    assert refusal(driver, foreign) == "the key is taken"
    assert "this was the key of phone" in refusal(driver, add(device("d", 10)))
    (revocation,) = driver.machine.state.revocations.values()
    assert not revocation.is_for_agents


def test_changes_that_would_orphan_a_groups_member_or_device_are_refused(driver: Driver) -> None:
    machine = driver.machine
    ipv6_pool = prefix(POOLS[1])
    driver.done(enrol("router", 3, "10.66.0.0/22"))
    for command, cause in (
        (set_peer(machine, "gw", prefixes=(prefix("10.66.0.0/25"), ipv6_pool)), "can only grow"),
        (set_peer(machine, "gw", prefixes=(prefix("10.66.0.0/21"), ipv6_pool)), "host router"),
        (set_peer(machine, "gw", as_group=GroupSpec(FLOATING.packed)), "remove its gateway key"),
        (set_peer(machine, "gw", as_group=None), "a group cannot become a host"),
        (set_peer(machine, "gw", move_to=TenantId(7)), "has a device"),
        (set_peer(machine, "gw", control_key=key(5)), "a group has no control key"),
        (set_peer(machine, "a1", device_key=key(5)), "a host cannot become a device"),
        (set_peer(machine, "a1", move_to=TenantId(7)), "must leave group gw"),
        (set_peer(machine, "phone", move_to=TenantId(7)), "must leave group gw"),
        (
            Invite("i", "phone", DEFAULT_TENANT, PeerSpec(), (key(50),), 60, 1, True, ORIGIN),
            "only hosts",
        ),
        (Revoke("gw", ORIGIN), "has a device"),
    ):
        assert cause in refusal(driver, command)
    driver.done(set_peer(machine, "gw", prefixes=(prefix("10.66.0.0/23"), ipv6_pool)))
    driver.done(DeletePeer("phone", DEFAULT_TENANT, ORIGIN))
    assert "has the members a1, a2" in refusal(driver, DeletePeer("gw", DEFAULT_TENANT, ORIGIN))
    for name in ("a1", "a2"):
        driver.done(set_peer(machine, name, group=0))
    driver.done(DeletePeer("gw", DEFAULT_TENANT, ORIGIN))
    assert not machine.state.allocations


def test_a_failover_moves_all_group_mappings_at_once_and_a_stale_failover_is_refused(
    driver: Driver,
) -> None:
    state = driver.machine.state
    stale = hold(state, "a2")
    driver.done(hold(state, "a1"))
    assert holders(driver) == dict.fromkeys(GROUP_PREFIXES, 2)
    assert driver.refused(stale) is Reason.CHANGED
    before = state.mappings[DEFAULT_TENANT, prefix(POOLS[0])]
    driver.done(hold(state, "a2"))
    assert holders(driver) == dict.fromkeys(GROUP_PREFIXES, 3)
    after = state.mappings[DEFAULT_TENANT, prefix(POOLS[0])]
    own = state.mappings[DEFAULT_TENANT, prefix("10.66.1.2/32")]
    assert (after.data_key, after.locators) == (own.data_key, own.locators)
    assert is_newer(after.version, before.version)


def test_only_a_registered_member_becomes_holder_and_no_host_registers_a_groups_prefix(
    driver: Driver,
) -> None:
    driver.done(add(new("host", 3, "10.66.1.3/32"), member("a4", 4, "10.66.1.4/32")))
    driver.done(register(3, 5, "10.66.1.3/32"))
    for name in ("host", "a4", "phone"):
        driver.refused(hold(driver.machine.state, name))
    assert driver.refused(register(1, 6, POOLS[0])) is Reason.NOT_OWNER


def test_a_groups_mappings_track_the_holders_data_key_and_the_groups_prefixes(
    driver: Driver,
) -> None:
    state = driver.machine.state
    driver.done(hold(state, "a1"))
    driver.done(register(1, 6, "10.66.1.1/32", data=77))
    assert {mapping.data_key for mapping in state.peer_mappings[PeerNumber(2)].values()} == {
        key(77)
    }
    driver.done(set_peer(driver.machine, "a1", tags=("x",)))
    service = "10.66.9.9/32"
    driver.done(set_peer(driver.machine, "gw", prefixes=tuple(map(prefix, (*POOLS, service)))))
    assert holders(driver) == dict.fromkeys({*GROUP_PREFIXES, service}, 2)
    driver.done(set_peer(driver.machine, "gw", prefixes=tuple(map(prefix, POOLS))))
    assert holders(driver) == dict.fromkeys(GROUP_PREFIXES, 2)


@pytest.mark.parametrize("added", ["10.66.9.0/28", "10.66.10.0/28"])
def test_a_group_that_grows_inside_its_holders_network_keeps_all_mappings(
    driver: Driver, added: str
) -> None:
    """The first network surrounds a prefix of the group. The holder has registered the second."""
    machine = driver.machine
    own = "10.66.1.1/32", "10.66.8.0/21"
    before = *POOLS, "10.66.9.9/32"
    driver.done(set_peer(machine, "a1", prefixes=tuple(map(prefix, own))))
    driver.done(set_peer(machine, "gw", prefixes=tuple(map(prefix, before))))
    driver.done(register(1, 6, *own, "10.66.10.0/28"))
    driver.done(hold(machine.state, "a1"))
    driver.done(set_peer(machine, "gw", prefixes=tuple(map(prefix, (*before, added)))))
    assert prefixes_of(driver, "gw") <= holders(driver).keys()


@pytest.mark.parametrize("end", ["group", "suspend", "revoke", "leave", "expire", "withdraw"])
def test_a_groups_mappings_are_removed_when_its_holder_is_gone_or_it_is_suspended(
    driver: Driver, end: str
) -> None:
    driver.done(hold(driver.machine.state, "a1"))
    commands = {
        "group": SetSuspended("gw", DEFAULT_TENANT, True, ORIGIN),
        "suspend": SetSuspended("a1", DEFAULT_TENANT, True, ORIGIN),
        "revoke": Revoke("a1", ORIGIN),
        "leave": set_peer(driver.machine, "a1", group=0),
        "expire": Expire(1e6, (PeerNumber(2),)),
        "withdraw": register(1, 6, "10.66.1.1/32", ttl=0),
    }
    driver.done(commands[end])
    assert not holders(driver)
    assert isinstance(driver.apply(hold(driver.machine.state, "a2")), Refused) == (end == "group")


@pytest.mark.parametrize("revoked", [[], ["gw"]])
def test_a_backup_restores_groups(driver: Driver, revoked: list[str]) -> None:
    driver.done(hold(driver.machine.state, "a1"))
    state = driver.machine.state
    converter = RowConverter(0.0, revoked)
    rows = [row for kind in KEPT for row in state.tables[table_of(kind)].values()]
    (chunk,) = pack([*converter.convert(rows), *converter.finish()], ROWS_BYTES)
    restored = Driver()
    digest = bytes(32)
    restored.done(RestoreBegin(digest, state.cluster.control_prefix, ORIGIN))
    restored.done(RestoreRows(digest, 1, chunk))
    restored.done(RestoreEnd(digest, 1, "", ORIGIN))
    assert holders(restored) == ({} if revoked else holders(driver))
    assert restored.machine.state.groups.device_keys == {key(10): 4}
