"""The permanent loss of a server, and its replacement."""

import asyncio
import json
import shutil
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import tomli_w

from wgmap_chaos.faults import victims
from wgmap_chaos.faults.fault import WIREGUARD, Effect, FaultType, against
from wgmap_chaos.faults.servers import power_off
from wgmap_chaos.lab import daemons, shell
from wgmap_chaos.lab.inventory import ServerEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.waiting import until
from wgmap_cluster.admin.api.servers import ServerSetView


@asynccontextmanager
async def replaced(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Remove a server and discard its machine; afterwards add one with its name and new keys."""
    server = lab.server(name)
    remaining: ServerSetView = await lab.change("DELETE", f"/v1/servers/{name}", skip=name)
    await power_off(lab, name)
    lab.replaced.append(name)
    try:
        yield Effect((name,), (*SERVER_ROLES, WIREGUARD), rekeys_server=True)
    finally:
        keys = await asyncio.to_thread(_wipe, server, remaining)
        lab.new_keys[name] = keys["control_key"]
        daemons.start(lab.paths, name, server.netns, "wgmap-server")
        await until(lambda: _answers(lab, name), f"the new {name} answers")
        await lab.change("POST", "/v1/servers", _own_entry(server), skip=name)
        # The server is running already; this waits until it knows a leader.
        await asyncio.to_thread(lab.start_servers, name)


def _wipe(server: ServerEntry, others: ServerSetView) -> dict[str, str]:
    """Give a server an empty disk and new keys, and return the keys.

    Its bootstrap list gets the current keys of the others, which may have been replaced earlier.
    """
    shutil.rmtree(server.state_dir)
    server.state_dir.mkdir(mode=0o700)
    argv = [shell.program("wgmap-server"), "keygen", "--dir", str(server.state_dir), "--json"]
    keys: dict[str, str] = json.loads(shell.run(argv))
    document = tomllib.loads(server.config.read_text())
    known = {row["name"]: row for row in others["servers"]}
    for entry in document["bootstrap"]["server"]:
        current = keys if entry["name"] == server.name else known[entry["name"]]
        entry.update(mesh_key=current["mesh_key"], control_key=current["control_key"])
    server.config.write_text(tomli_w.dumps(document))
    return keys


async def _answers(lab: Lab, name: str) -> bool:
    return await lab.get(name, "/v1/status") is not None


def _own_entry(server: ServerEntry) -> dict[str, object]:
    """Return a server's entry in its own bootstrap list, which is also the request to add it."""
    entries: list[dict[str, object]] = tomllib.loads(server.config.read_text())["bootstrap"][
        "server"
    ]
    return next(entry for entry in entries if entry["name"] == server.name)


KINDS = (FaultType("replace a server", "servers", against(victims.any_server, replaced)),)
