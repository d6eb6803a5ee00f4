"""A server that is lost for good, and another one that takes its place."""

import asyncio
import json
import shutil
import tomllib
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from random import Random

from wgmap_chaos.faults.effect import until
from wgmap_chaos.faults.fault import Effect, FaultType
from wgmap_chaos.faults.servers import WIREGUARD, lose
from wgmap_chaos.faults.site import SERVER_ROLES, Site
from wgmap_chaos.lab import daemons, shell, toml, topology
from wgmap_chaos.lab.inventory import ServerEntry
from wgmap_cluster.admin.views import ServerSetView


@asynccontextmanager
async def replace_server(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Remove a server, throw its machine away, and add one with the same name and new keys."""
    name = rng.choice(site.servers)
    server = site.server(name)
    left: ServerSetView = await site.change("DELETE", f"/v1/servers/{name}", but=name)
    await lose(site, name)
    site.replaced.append(name)
    try:
        yield Effect((name,), (*SERVER_ROLES, WIREGUARD))
    finally:
        keys = await asyncio.to_thread(_wipe, server, left)
        site.new_keys[name] = keys["control_key"]
        daemons.start(topology.paths(site.directory), name, server.netns, "wgmap-server")
        await until(lambda: _answers(site, name), f"the new {name} answers")
        await site.change("POST", "/v1/servers", _body(server, keys), but=name)
        await site.start_servers([name])  # it runs: this waits until it knows a leader
        site.servers_changed()


def _wipe(server: ServerEntry, others: ServerSetView) -> dict[str, str]:
    """Give a server an empty disk and new keys; return these.

    Others may have been replaced before: it has to know the keys that they have today.
    """
    shutil.rmtree(server.state_dir)
    server.state_dir.mkdir(mode=0o700)
    argv = [shell.program("wgmap-server"), "keygen", "--dir", str(server.state_dir), "--json"]
    keys: dict[str, str] = json.loads(shell.run(argv))
    document = tomllib.loads(server.config.read_text())
    known = {one["name"]: one for one in others["servers"]}
    for each in document["bootstrap"]["server"]:
        present = keys if each["name"] == server.name else known[each["name"]]
        each.update(mesh_key=present["mesh_key"], control_key=present["control_key"])
    server.config.write_text(toml.dumps(document))
    return keys


async def _answers(site: Site, name: str) -> bool:
    return await site.status(name) is not None


def _body(server: ServerEntry, keys: Mapping[str, str]) -> dict[str, str]:
    return {
        "name": server.name,
        "mesh_key": keys["mesh_key"],
        "control_key": keys["control_key"],
        "endpoint": str(server.underlay),
        "mesh_address": str(server.mesh),
        "control_address": str(server.control),
    }


KINDS = (FaultType("replace a server", "servers", replace_server),)
