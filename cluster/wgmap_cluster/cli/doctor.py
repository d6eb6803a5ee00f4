"""``wgmap doctor``: looks at all that a server needs, and says what to do about what is wrong."""

import argparse
import ctypes
import os
import platform
import shutil
import socket
import stat
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from wgmap import __version__
from wgmap.cli.checks import Finding, exit_code, failed, passed, text, warned
from wgmap.config import load
from wgmap.errors import ConfigError, WgmapError
from wgmap.lisp.messages import LISP_PORT
from wgmap.wg import keyfile
from wgmap_cluster.admin.http.tokens import TokenFile
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.commands import Report
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.state_dir import CONTROL_KEY, MESH_KEY

if TYPE_CHECKING:
    from wgmap_cluster.admin.views import StatusView

BUILT = datetime(2026, 1, 1, tzinfo=UTC)  # no clock that is right says less
STA_UNSYNC = 0x40  # linux/timex.h
LITTLE = 1 << 30  # bytes that are free: a log and two snapshots of a large cluster
SOON = timedelta(days=14)


def doctor(client: Client, options: argparse.Namespace) -> Report:
    """Look at this host, its server and the cluster; FAILED where something fails."""
    client.progress.say("looking at this host")
    versions = f"wgmap {__version__}, Python {platform.python_version()}"
    findings = [passed("versions", f"{versions}, Linux {platform.release()}")]
    findings += _clock(), _wireguard(), _tun()
    client.progress.say("looking at the server on it")
    findings += _server(options.config)
    client.progress.say("looking at the cluster")
    findings += _cluster(client)
    return Report([each._asdict() for each in findings], text(findings), exit_code(findings))


# The machine: its clock, kernel and WireGuard.


class _Timex(ctypes.Structure):
    """``struct timex`` (adjtimex(2)); of what follows only the size matters."""

    _fields_ = [
        ("modes", ctypes.c_uint),
        *((name, ctypes.c_long) for name in ("offset", "freq", "maxerror", "esterror")),
        ("status", ctypes.c_int),
        ("rest", ctypes.c_byte * 256),
    ]


def _clock() -> Finding:
    now = datetime.now(UTC)
    detail = f"{now:%Y-%m-%d %H:%M:%S} UTC"
    if now < BUILT:
        advice = "set it: WireGuard refuses handshakes from a clock that went back"
        return failed("clock", detail, advice)
    timex = _Timex()
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.adjtimex(ctypes.byref(timex)) < 0 or timex.status & STA_UNSYNC:
        advice = "run chrony or systemd-timesyncd; certificates and logs need the time"
        return warned("clock", f"{detail}, not synchronized", advice)
    return passed("clock", f"{detail}, synchronized")


def _wireguard() -> Finding:
    if Path("/sys/module/wireguard").exists():
        return passed("WireGuard", "in the kernel")
    program = shutil.which("wireguard-go")
    if program is not None:
        advice = "the kernel's is faster: modprobe wireguard, where it has it"
        return warned("WireGuard", f"in user space, {program}", advice)
    return failed("WireGuard", "none", "modprobe wireguard, or install wireguard-go")


def _tun() -> Finding:
    path = Path("/dev/net/tun")
    if not path.exists():
        return warned("TUN", f"no {path}", "agents and wireguard-go need it: modprobe tun")
    if not os.access(path, os.R_OK | os.W_OK):
        return warned("TUN", f"{path} cannot be opened by this user", "run this as root")
    return passed("TUN", str(path))


# The server of a configuration: its files, interfaces, ports and certificate.


def _server(path: Path) -> Iterator[Finding]:
    """Look at all of it; this needs root."""
    if not path.exists():
        advice = "on a server: --config FILE; elsewhere this does no harm"
        yield warned("configuration", f"no {path}", advice)
        return
    try:
        config = load(path, ServerConfig)
    except WgmapError as error:
        yield failed("configuration", str(error), "correct it; wgmap-server will not start")
        return
    yield passed("configuration", str(path))
    directory, control, mesh = config.server.state_dir, config.control, config.mesh
    yield _directory(directory)
    yield _space(directory)
    if not control.insecure_listen:
        yield _loads(CONTROL_KEY, directory / CONTROL_KEY, keyfile.load)
        yield _interface(control.interface, control.port)
    if mesh is not None:
        yield _loads(MESH_KEY, directory / MESH_KEY, keyfile.load)
        yield _interface(mesh.interface, mesh.port)
    yield _map_service(control.insecure_listen.port if control.insecure_listen else LISP_PORT)
    if config.admin.certificate is not None:
        yield _certificate(config.admin.certificate)
    if config.admin.tokens is not None:
        yield _loads("tokens", config.admin.tokens, TokenFile)


def _directory(path: Path) -> Finding:
    if not path.is_dir():
        return failed("state", f"no directory {path}", f"wgmap-server keygen --dir {path}")
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        return failed("state", f"{path} is open to others ({mode:o})", f"chmod 700 {path}")
    return passed("state", str(path))


def _loads(name: str, path: Path, read: Callable[[Path], object]) -> Finding:
    """Load a secret as the server does."""
    try:
        read(path)
    except ConfigError as error:
        return failed(name, str(error), "correct it, make it, or bring it back from a backup")
    return passed(name, str(path))


def _space(path: Path) -> Finding:
    while not path.exists():
        path = path.parent
    free = shutil.disk_usage(path).free
    detail = f"{free / 2**30:.1f} GiB free"
    if free < LITTLE:
        advice = "free disk space: a server with a full disk cannot answer authoritatively"
        return failed("disk", detail, advice)
    return passed("disk", detail)


def _interface(name: str, port: int) -> Finding:
    if name not in {each for _, each in socket.if_nameindex()}:
        advice = "the server makes it when it starts: systemctl status wgmap-server"
        return failed(name, "no such interface", advice)
    if port not in _udp_ports():
        return failed(name, f"nobody listens on UDP {port}", "systemctl restart wgmap-server")
    forwarding = Path(f"/proc/sys/net/ipv6/conf/{name}/forwarding")
    if forwarding.exists() and forwarding.read_text().strip() == "1":
        return warned(
            *(name, f"UDP {port}; IPv6 is forwarded from it"),
            "agents could reach each other through this server; its filter rules keep them from it",
        )
    return passed(name, f"UDP {port}")


def _map_service(port: int) -> Finding:
    if port not in _udp_ports():
        advice = "systemctl status wgmap-server; its log says why"
        return failed("map service", f"nobody listens on UDP {port}", advice)
    return passed("map service", f"UDP {port}")


def _udp_ports() -> set[int]:
    lines = [
        line
        for table in ("/proc/net/udp", "/proc/net/udp6")
        if Path(table).exists()
        for line in Path(table).read_text().splitlines()[1:]
    ]
    return {int(line.split()[1].rpartition(":")[2], 16) for line in lines}


def _certificate(path: Path) -> Finding:
    from cryptography import x509  # noqa: PLC0415  # slow to import, and rarely needed

    try:
        until = x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc
    except (OSError, ValueError) as error:
        return failed("certificate", f"{path}: {error}", "see admin.certificate")
    detail = f"{path}, until {until:%Y-%m-%d}"
    if until < datetime.now(UTC):
        return failed("certificate", detail, "renew it, then wgmap-server reload")
    if until < datetime.now(UTC) + SOON:
        return warned("certificate", detail, "renew it, then wgmap-server reload")
    return passed("certificate", detail)


# The cluster, as the server at the admin socket sees it.


def _cluster(client: Client) -> Iterator[Finding]:
    try:
        status: StatusView = client.get("/v1/status")
    except WgmapError as error:
        advice = "systemctl status wgmap-server; as root; or --socket PATH"
        yield failed("admin socket", str(error), advice)
        return
    yield _version(status)
    yield (quorum := _quorum(status))
    for problem in status["problems"]:
        if problem["fix"] != quorum.advice:
            yield warned("cluster", problem["what"], problem["fix"])


def _version(status: "StatusView") -> Finding:
    others = [
        f"{one['name']} runs {one['version']}"
        for one in status["servers"]
        if one["version"] not in (None, __version__)
    ]
    if others:
        detail = f"{', '.join(others)}, this program is {__version__}"
        return warned("version", detail, "restart the servers after an upgrade, one at a time")
    return passed("version", f"the servers run {__version__} as well")


def _quorum(status: "StatusView") -> Finding:
    """Fail where a server is missing; warn where the cluster could not afford that."""
    servers, health = status["servers"], status["health"]
    if status["leader"] is None or any(one["state"] == "unreachable" for one in servers):
        return failed("quorum", health["text"], health["advice"])
    if len(servers) < 3:
        return warned("quorum", "the cluster tolerates no failure", "run three servers")
    return passed("quorum", f"all {len(servers)} servers are connected")
