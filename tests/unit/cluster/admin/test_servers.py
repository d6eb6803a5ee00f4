"""Adding and removing servers through the admin API, on an in-memory log."""

import pytest

from support.builders.state_machine import ORIGIN, key
from support.fakes.log import MemoryLog
from wgmap.config import parse
from wgmap.errors import ConfigError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api.servers import Servers
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.log.interface import Member
from wgmap_cluster.state.commands import Command, Done
from wgmap_cluster.state.machine import Machine

CONFIG = f"""
[server]
name = "ms1"
state_dir = "/unused"
[mesh]
[[bootstrap.server]]
name = "ms1"
mesh_key = "{PublicKey(key(201))}"
control_key = "{PublicKey(key(221))}"
endpoint = "192.0.2.1"
mesh_address = "fd77:6d65::1"
control_address = "fd77:676d:6170::1"
"""


async def test_nobody_joins_a_server_that_got_its_mesh_later() -> None:
    """Its log holds an address that no other server can reach, so two servers have no quorum."""
    machine = Machine()
    done = list[Command]()
    log = MemoryLog(machine)

    async def do(command: Command) -> Done:
        done.append(command)
        return Done(1)

    config = parse(CONFIG.encode(), ServerConfig, "test")
    assert config.own_entry is not None
    servers = Servers(config, machine, log, do)
    ms2 = config.own_entry.model_copy(update={"name": "ms2"})
    log.servers["ms1"] = Member("ms1", "127.0.0.1:4343")
    with pytest.raises(ConfigError, match=r"founded without \[mesh\]"):
        await servers.add_server(ms2, ORIGIN)
    assert (done, set(log.servers)) == ([], {"ms1"})
    log.servers["ms1"] = Member("ms1", "[fd77:6d65::1]:4343")
    await servers.add_server(ms2, ORIGIN)
    assert set(log.servers) == {"ms1", "ms2"}
