"""The rules by which servers join and leave the table of servers."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from support.builders.groups import add, device, group
from support.builders.state_machine import (
    CONTROL,
    ORIGIN,
    Driver,
    enrol,
    invite_server,
    join_server,
    key,
    prefix,
    server,
    set_tenant,
)
from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import (
    DeletePeer,
    Expire,
    Join,
    Reason,
    Refused,
    RemoveServer,
    RetireServer,
)
from wgmap_cluster.state.servers import addresses


@pytest.fixture
def driver() -> Driver:
    """Return a cluster of ms1 to ms3, with an invitation for ms4."""
    driver = Driver()
    driver.done(invite_server("ms4"))
    return driver


def test_an_invitation_admits_one_server_once(driver: Driver) -> None:
    assert driver.done(join_server(server(4))).count
    assert str(ip_address(driver.machine.state.servers["ms4"].control_address)) == str(CONTROL[4])
    assert not driver.done(join_server(server(4))).count, "a repetition"
    assert driver.refused(join_server(server(5), "ms4")) is Reason.USED


def test_a_server_of_the_other_engine_is_refused_and_keeps_its_invitation(driver: Driver) -> None:
    on_etcd = replace(server(4), mesh_port=0)
    assert driver.refused(join_server(on_etcd)) is Reason.OTHER_ENGINE
    assert driver.done(join_server(server(4))).count


def test_a_removed_server_does_not_return_with_its_old_invitation(driver: Driver) -> None:
    driver.done(join_server(server(4)))
    driver.done(RetireServer("ms4", ORIGIN))
    assert driver.refused(join_server(server(4))) is Reason.USED
    driver.done(RemoveServer("ms4", ORIGIN))
    assert driver.refused(join_server(server(4))) is Reason.USED


def test_an_invitation_expires_and_a_later_one_supersedes_it(driver: Driver) -> None:
    driver.done(invite_server("ms4", "later"))
    assert driver.refused(join_server(server(4))) is Reason.WITHDRAWN
    driver.done(Expire(61.0))
    assert driver.refused(join_server(server(4), "later")) is Reason.EXPIRED


def test_the_invitations_of_hosts_and_servers_are_not_interchangeable(driver: Driver) -> None:
    assert driver.refused(Join("ms4", key(9), "host", ORIGIN)) is Reason.NO_INVITATION
    driver.done(replace(invite_server("ms5"), for_server=False))
    assert driver.refused(join_server(server(5))) is Reason.NO_INVITATION


def test_inviting_a_server_with_an_existing_servers_name_is_refused(driver: Driver) -> None:
    assert driver.refused(invite_server("ms2")) is Reason.NAME_TAKEN


@pytest.mark.parametrize("field", ["control_key", "mesh_key"])
def test_a_server_cannot_have_the_key_of_a_peer_or_a_server(driver: Driver, field: str) -> None:
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    attacker = replace(server(4), **{field: key(1)})
    assert driver.refused(join_server(attacker)) is Reason.KEY_TAKEN
    clone = replace(server(4), **{field: getattr(server(2), field)})
    assert driver.refused(join_server(clone)) is Reason.KEY_TAKEN


@pytest.mark.parametrize("field", ["control_key", "mesh_key"])
@pytest.mark.parametrize(("owner", "number"), [("device phone", 10), ("group gw", 900)])
def test_a_server_joins_only_after_the_device_or_gateway_with_its_key_is_deleted(
    driver: Driver, field: str, owner: str, number: int
) -> None:
    """Otherwise that server could not restore the cluster's backups, which have the peer."""
    driver.done(set_tenant(7, name="acme"))
    driver.done(add(group("gw", "10.66.0.0/24", tenant=7)))
    driver.done(add(device("phone", 10, tenant=7)))
    join = join_server(replace(server(4), **{field: key(number)}))
    refusal = driver.apply(join)
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.KEY_TAKEN
    assert f"by {owner} of tenant acme; delete that peer" in refusal.detail
    driver.done(DeletePeer("phone", TenantId(7), ORIGIN))
    driver.done(DeletePeer("gw", TenantId(7), ORIGIN))
    assert driver.done(join).count


def test_only_a_retiring_server_is_removed_and_the_last_stays(driver: Driver) -> None:
    assert driver.refused(RemoveServer("ms1", ORIGIN)) is Reason.UNKNOWN_SERVER
    driver.done(RetireServer("ms1", ORIGIN))
    driver.done(RetireServer("ms2", ORIGIN))
    assert driver.refused(RetireServer("ms3", ORIGIN)) is Reason.INVALID
    driver.done(RemoveServer("ms1", ORIGIN))
    assert sorted(driver.machine.state.servers) == ["ms2", "ms3"]


def test_different_names_have_different_addresses() -> None:
    names = ("ms1", "ms01", "ms10", "1", "ms", "ms0", "ams1", "fra1", "ms123456")
    pairs = [addresses(prefix(str(CONTROL)), name) for name in names]
    assert len({address for pair in pairs for address in pair}) == 2 * len(names)
    assert all(ip_address(control) in CONTROL for _, control in pairs)
