"""Observe a lab's daemons from outside: their pids, and the answers on their sockets."""

import http.client
import json
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import psutil

from wgmap.errors import UnavailableError, WgmapError
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.removal import (
    UAPI_ROOT,
    alive,
    namespace_id,
    netns_id,
    processes,
)

REQUEST_TIMEOUT_S = 5.0
SERVER_ROLES = ("supervisor", "replica", "responder", "admin")
AGENT_ROLES = ("agent",)


class _UnixConnection(http.client.HTTPConnection):
    """HTTP over a unix socket."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = str(path)

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def admin_get(path: Path, resource: str, **query: str) -> Any | None:
    """GET from a server's admin API; None unless the status is 200. Raises UnavailableError."""
    target = f"{resource}?{urlencode(query)}" if query else resource
    connection = _UnixConnection(path, REQUEST_TIMEOUT_S)
    try:
        connection.request("GET", target)
        response = connection.getresponse()
        body = response.read()
        return json.loads(body) if response.status == http.HTTPStatus.OK else None
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise UnavailableError(f"{path}: {error}") from error
    finally:
        connection.close()


def admin_time(path: Path) -> float:
    """Return a server's wall time in seconds since 1970; raises UnavailableError."""
    connection = _UnixConnection(path, REQUEST_TIMEOUT_S)
    try:
        connection.request("HEAD", "/v1/status")
        date = connection.getresponse().getheader("Date", "")
        return parsedate_to_datetime(date).timestamp()
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise UnavailableError(f"{path}: {error}") from error
    finally:
        connection.close()


def wireguard_pid(interface: str) -> int | None:
    """Return the pid of the process behind a userspace WireGuard interface, or None."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client, suppress(OSError):
        client.settimeout(REQUEST_TIMEOUT_S)
        client.connect(str(UAPI_ROOT / f"{interface}.sock"))
        size = struct.calcsize("3i")
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
        pid: int = struct.unpack("3i", credentials)[0]
        return pid if alive(pid) else None
    return None


def wireguard_pids(interfaces: Iterable[str]) -> list[int]:
    """Return the processes behind those of these userspace interfaces that exist."""
    return [pid for pid in map(wireguard_pid, interfaces) if pid is not None]


def role_of(process: str) -> str:
    """Return the role of a process with a name such as "responder-1" or "wireguard ctl"."""
    return process.replace("-", " ").partition(" ")[0]


def server_pids(netns: str, state_dir: Path) -> dict[str, int | None]:
    """Return a server's pids by name from its supervisor's file; None for those that are gone.

    The names are ``SERVER_ROLES``, followed by those of further responders, such as "responder-1".
    """
    written: Any = {}
    with suppress(OSError, ValueError):
        written = json.loads((state_dir / "pids.json").read_bytes())
    if not isinstance(written, dict):
        written = {}
    names = [*SERVER_ROLES, *(name for name in written if role_of(name) in SERVER_ROLES)]
    return {name: _pid_if_alive(netns, written.get(name)) for name in dict.fromkeys(names)}


def agent_pid(netns: str, config: Path) -> int | None:
    """Return the pid of the agent that runs with this configuration file, or None."""
    try:
        inside = processes({netns_id(netns)})
    except FileNotFoundError:
        return None
    for pid in sorted(inside):
        with suppress(psutil.Error):
            arguments = psutil.Process(pid).cmdline()
            if "run" in arguments and str(config) in arguments:
                return pid
    return None


def _pid_if_alive(netns: str, pid: object) -> int | None:
    """Return the pid if that process is alive and in the namespace, since pids are reused."""
    if not isinstance(pid, int) or not alive(pid):
        return None
    with suppress(OSError):
        if namespace_id(Path(f"/proc/{pid}/ns/net")) == netns_id(netns):
            return pid
    return None


def agent_status(path: Path) -> Any | None:
    """Return the value of ``wgmap-agent status --json``, or None if the agent does not answer.

    This uses the socket, because on a busy machine the program may start too slowly.
    """
    with suppress(WgmapError):
        return request(path, {"op": "status"}, REQUEST_TIMEOUT_S)
    return None
