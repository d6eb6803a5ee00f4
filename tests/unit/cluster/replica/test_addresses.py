"""Changes to the addresses in the table of servers."""

from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, bootstrap, commit, key, server
from wgmap.config import check
from wgmap.wg.keys import PublicKey
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.membership.endpoints import control_endpoints
from wgmap_cluster.replica.addresses import endpoints_change, observed_changes
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Reason, Refused, SetObserved
from wgmap_cluster.state.machine import Machine

SERVERS = {row.name: row for row in map(server, (1, 2, 3))}
ELSEWHERE = bytes((198, 51, 100, 7))
FILE = {"name": "ms1", "state_dir": "/none", "endpoints": ["ms1.example", "[2001:db8::1]:443"]}
CONFIG = check({"server": FILE}, ServerConfig, "test")


def apply(machine: Machine, command: commands.Command) -> object:
    return commit(machine, machine.index + 1, commands.encode(command))


def test_a_servers_configured_endpoints_come_before_its_observed_address() -> None:
    machine = Machine()
    apply(machine, bootstrap())
    own_key = PublicKey(SERVERS["ms1"].mesh_key)
    change = endpoints_change(CONFIG, own_key, machine.state.servers, ORIGIN)
    assert change is not None
    apply(machine, change)
    apply(machine, SetObserved("ms1", bytes(own_key), ELSEWHERE))
    assert endpoints_change(CONFIG, own_key, machine.state.servers, ORIGIN) is None
    endpoints = list(map(str, control_endpoints(machine.state.servers["ms1"])))
    assert endpoints == ["ms1.example:51822", "[2001:db8::1]:443", "198.51.100.7:51822"]
    for stale in (replace(change, name="ms9"), replace(change, mesh_key=key(9))):
        assert apply(machine, stale) == Refused(Reason.UNKNOWN_SERVER, stale.name)


def test_a_replaced_server_leaves_the_row_of_its_successor_alone() -> None:
    assert endpoints_change(CONFIG, key(9), SERVERS, ORIGIN) is None


def test_exactly_one_other_server_reports_each_servers_observed_address() -> None:
    def reported(own_name: str, *heard: str) -> list[str]:
        observations = dict.fromkeys(heard, ELSEWHERE)
        return [moved.name for moved in observed_changes(own_name, "ms2", SERVERS, observations)]

    assert reported("ms2", "ms1", "ms3") == ["ms1", "ms3"]
    assert reported("ms1", "ms2", "ms3") == ["ms2"]
    assert reported("ms3", "ms1", "ms2") == []
    assert reported("ms3", "ms2") == ["ms2"]
