"""The permanent loss of a server or of its log, and its replacement."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from wgmap_chaos.faults import victims
from wgmap_chaos.faults.fault import WIREGUARD, FaultType, against, only_on
from wgmap_chaos.faults.servers import power_off
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import daemons, founding
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.lab.waiting import until
from wgmap_cluster.log.raft.directory import SNAPSHOT_NAME, WAL_NAME
from wgmap_cluster.runtime.state_dir import CONTROL_KEY, load_key


@asynccontextmanager
async def replaced(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Remove a server and discard its machine; afterwards add one with its name and new keys."""
    await lab.change("DELETE", f"/v1/servers/{name}", skip=name)
    await power_off(lab, name)
    lab.replaced.append(name)
    try:
        yield Effect((name,), (*SERVER_ROLES, WIREGUARD), rekeys_server=True, down=(name,))
    finally:
        await add_anew(lab, name, replace=False)


@asynccontextmanager
async def log_lost(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Boot a server without its log, so that the others refuse it; afterwards replace it."""
    server = lab.server(name)
    await power_off(lab, name)
    lab.replaced.append(name)
    for file in (WAL_NAME, SNAPSHOT_NAME):
        (server.state_dir / file).unlink(missing_ok=True)
    daemons.start(lab.paths, name, server.netns, "wgmap-server")

    async def is_refused() -> bool:
        status = await lab.get(name, "/v1/status") or {"problems": ()}
        return any(f"{name} is refused" in problem["what"] for problem in status["problems"])

    try:
        await until(is_refused, f"{name} says that it is refused")
        yield Effect((name,), (*SERVER_ROLES, WIREGUARD), rekeys_server=True, down=(name,))
    finally:
        await power_off(lab, name)
        await add_anew(lab, name, replace=True)


async def add_anew(lab: Lab, name: str, *, replace: bool) -> None:
    """Empty the disk of a stopped server, let it join with new keys, and wait until it votes."""
    server = lab.server(name)
    shutil.rmtree(server.state_dir)
    body = {"name": name, "replace": replace}
    invited = await lab.change("POST", founding.INVITE_PATH, body, skip=name)
    await asyncio.to_thread(founding.join, server.netns, server.config, invited["invitation"])
    lab.new_keys[name] = str(load_key(server.state_dir, CONTROL_KEY).public)
    await asyncio.to_thread(lab.start_servers, name)

    async def votes() -> bool:
        view = await lab.get(name, "/v1/servers") or {"servers": ()}
        return any(
            row["control_key"] == lab.new_keys[name] and row["member"] for row in view["servers"]
        )

    await until(votes, f"the new {name} votes")


KINDS = (
    FaultType("replace a server", "servers", against(victims.any_server, replaced)),
    *only_on(
        Engine.EMBEDDED,
        FaultType("a server loses its log", "servers", against(victims.any_server, log_lost)),
    ),
)
