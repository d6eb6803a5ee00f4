"""``wgmap-server run`` and ``reload``: the map service's port, and the processes that work."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import Coroutine, Iterable
from operator import attrgetter
from pathlib import Path
from typing import Any

from wgmap.config import load
from wgmap.daemon import log, systemd
from wgmap.daemon.log import Log
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.errors import ConfigError, WgmapError, first_error
from wgmap.net.iproute import Network
from wgmap_cluster import state_dir
from wgmap_cluster.admin.http.tokens import TokenFile
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.firewall import Firewall, render_rules
from wgmap_cluster.interfaces.setup import TunnelSpec, control_tunnel, mesh_tunnel
from wgmap_cluster.supervisor.children import Child
from wgmap_cluster.supervisor.sockets import (
    maintain_interface,
    open_dns_sockets,
    open_lisp_socket,
    open_probe_sockets,
)

PIDS, OUTCOME = "pids.json", "reload.txt"  # in the state directory
RELOAD_S = 60.0
FIXED = ("server.name", "server.state_dir", "control", "mesh")
_LOG = Log("supervisor")


def run(path: Path, replica: str = "wgmap_cluster.replica", *, verbose: bool = False) -> None:
    """Run a server in the foreground until SIGTERM or SIGINT; raises WgmapError.

    ``replica`` is the module that is run as the replica.
    """
    config = load(path, ServerConfig)
    mesh_tunnel(config)  # the replica sets it up; its errors are reported before anything starts
    control = control_tunnel(config)
    log.setup("wgmap-server", verbose=verbose)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until it can reload
    with state_dir.locked(config.server.state_dir), contextlib.suppress(asyncio.CancelledError):
        asyncio.run(_run(path.resolve(), config, control, replica))


async def _run(path: Path, config: ServerConfig, control: TunnelSpec | None, replica: str) -> None:
    task = asyncio.current_task()
    assert task is not None, "runs in a task"
    with on_shutdown_signal(task.cancel):
        async with Network() as network:
            with await open_lisp_socket(config, control, network) as udp:
                sockets, others = [udp], []
                if control:
                    bound = udp, *open_dns_sockets(control)  # to the control interface
                    sockets = [*bound, *open_probe_sockets(control)]
                    firewall = Firewall(render_rules(config.control, control))
                    await firewall.apply()
                    others.append(maintain_interface(bound, control, network, firewall))
                try:
                    await Supervisor(path, config, sockets, replica).run(*others)
                except ExceptionGroup as group:
                    # Not except*: Debian 12's Python wraps what is raised there in a new group.
                    if group.split(WgmapError)[1]:
                        raise
                    raise first_error(group) from None


class Supervisor:
    """Keeps the processes of a server."""

    def __init__(
        self, path: Path, config: ServerConfig, sockets: Iterable[socket.socket], replica: str
    ) -> None:
        """``path``: the configuration that they read. ``sockets``: for LISP, DNS and probes."""
        self._path, self._config, self._state_dir = path, config, config.server.state_dir
        arguments, descriptors = ("--config", str(path)), [one.fileno() for one in sockets]
        self._replica = Child("replica", replica, *arguments)
        self._responder = Child(
            *("responder", "wgmap_cluster.responder", *arguments),
            *("--socket-fd", *map(str, descriptors)),
            descriptors=descriptors,
        )
        self._admin = Child("admin", "wgmap_cluster.admin", *arguments)
        self._children = self._replica, self._responder, self._admin

    async def run(self, *others: Coroutine[Any, Any, None]) -> None:
        """Run until cancelled, with ``others``; a group of WgmapError where it cannot continue."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for child in self._children:
                    tasks.create_task(child.keep(self._write_pids))
                own = self._tell_ready(), self._tell_alive(), self._reload_on_signal()
                for part in (*own, *others):
                    tasks.create_task(part)
        finally:
            (self._state_dir / PIDS).unlink(missing_ok=True)

    def _write_pids(self) -> None:
        """Write which process is which, for tools and people."""
        pids = {one.name: one.process and one.process.pid for one in self._children}
        text = json.dumps({"supervisor": os.getpid(), **pids})
        state_dir.write(self._state_dir / PIDS, text, durable=False)

    async def _tell_ready(self) -> None:
        """Tell systemd when a responder answers authoritatively, and operators can ask."""
        await self._responder.ready.wait()
        await self._admin.ready.wait()
        _LOG.info("ready")
        systemd.notify("READY=1", "STATUS=answering")

    async def _tell_alive(self) -> None:
        """Feed systemd's watchdog, to the end; processes that hang are ``Child``'s to end."""
        try:
            while True:
                systemd.notify("WATCHDOG=1")
                await asyncio.sleep(systemd.watchdog_interval_s())
        finally:
            systemd.notify("STOPPING=1")

    async def _reload_on_signal(self) -> None:
        asked = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, asked.set)
        while True:
            await asked.wait()
            asked.clear()
            failure = await self._reload()
            if not asked.is_set():  # else the next outcome is for all: the file may have changed
                state_dir.write(self._state_dir / OUTCOME, failure, durable=False)

    async def _reload(self) -> str:
        """Restart the processes with the configuration as it is now, one after the other.

        Datagrams wait in the socket meanwhile, and the responder answers while the replica is
        gone. A configuration that is wrong changes nothing. Returns why it failed, or "".
        """
        failure = ""
        try:
            check_reload(self._path, self._config)
            async with asyncio.timeout(RELOAD_S):
                await self._responder.restart()
                await self._replica.end()
                await self._admin.restart()  # it is ready when it has all from the new replica
            _LOG.info("reloaded")
        except (WgmapError, TimeoutError) as error:
            failure = str(error) or "the new processes are not ready in time: see the server's log"
            _LOG.error("reload failed", reason=failure)
        return failure


def check_reload(path: Path, running: ServerConfig) -> None:
    """Read the configuration again; ConfigError where it is wrong or requires a restart."""
    new = load(path, ServerConfig)
    changed = [name for name in FIXED if attrgetter(name)(new) != attrgetter(name)(running)]
    if changed:
        raise ConfigError(f"{path}: {', '.join(changed)}: changed; restart the server to apply it")
    mesh_tunnel(new)  # what the processes would refuse once they are started again
    control_tunnel(new)
    if new.admin.tokens is not None:
        new.admin.tls()
        TokenFile(new.admin.tokens)


def reload(path: Path) -> None:
    """Have the server of a configuration reload it; returns when it has.

    Raises ConfigError (it is wrong, or requires a restart) and WgmapError (no server, too slow).
    """
    directory = load(path, ServerConfig).server.state_dir
    outcome = directory / OUTCOME
    try:
        pid = state_dir.holder(directory)
        outcome.unlink(missing_ok=True)
        os.kill(pid, signal.SIGHUP)
    except FileNotFoundError as error:
        raise WgmapError(f"{directory}: no server runs on it") from error
    except (OSError, ValueError) as error:
        raise WgmapError(f"{directory}: its server: {error}") from error
    end = time.monotonic() + RELOAD_S
    while not outcome.exists():
        if time.monotonic() > end:
            raise WgmapError(f"not reloaded within {RELOAD_S:.0f} s: see the server's log")
        time.sleep(0.05)
    if failure := outcome.read_text():
        raise ConfigError(failure)
