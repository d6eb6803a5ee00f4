"""Makes a machine a map server: ``init`` founds a cluster, and ``join`` enters an existing one.

Only ``init`` writes a log in which a server votes. A running server never does: without a log it
waits for a leader. So no cluster arises by accident, however many disks are emptied (ADR 21).
"""

import asyncio
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from ipaddress import IPv6Network, ip_address
from pathlib import Path
from typing import Any, NamedTuple

from wgmap.addresses import HostPort, IPNetwork, prefix_to_bytes
from wgmap.cli import join_client
from wgmap.config import check, load, to_toml
from wgmap.errors import ConfigError, ConflictError, WgmapError
from wgmap.net.iproute import Network
from wgmap.net.routes import SCOPE_UNIVERSE
from wgmap.protocol.joining import Invitation, ServerRequest, Status
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.config import DEFAULT_OVERLAY, DEFAULT_STATE_DIR, ControlSection, ServerConfig
from wgmap_cluster.log.etcd import founding as etcd_founding
from wgmap_cluster.log.etcd import position as etcd_position
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.log.raft import directory as log_directory
from wgmap_cluster.membership import membership_file
from wgmap_cluster.membership.endpoints import own_endpoints
from wgmap_cluster.membership.membership_file import CLUSTER_ID_BYTES, SavedMembership
from wgmap_cluster.replica.evaluation import evaluate
from wgmap_cluster.replica.members import member_of
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.state import commands, servers
from wgmap_cluster.state.commands import VERSION, Bootstrap, Origin, Reason
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server

# Documentation addresses (RFC 5737, RFC 3849), which only a default route covers.
_ELSEWHERE = {socket.AF_INET: "203.0.113.1", socket.AF_INET6: "2001:db8:ffff::1"}
_ANY_PORT = 9
_METRICS = "127.0.0.1:9342"  # They have no authentication, and a server's addresses are public.


def init(
    path: Path, name: str | None, endpoints: Sequence[HostPort], overlay: Sequence[IPNetwork]
) -> ServerConfig:
    """Found a cluster of one server, without starting it, and return its configuration.

    The file at ``path`` is written if it is missing; otherwise the other arguments must be empty or
    agree with it. Raises ConfigError, and ConflictError if this machine is a server already.
    """
    if path.exists():
        config = load(path, ServerConfig)
        _require_agreement(path, "server.name", name, config.server.name)
        _require_agreement(path, "overlay.prefixes", tuple(overlay), config.overlay.prefixes)
        _require_endpoints(path, endpoints, config)
        settings = None
    else:
        settings = _settings(name, endpoints or _own_addresses(()))
        settings["overlay"] = {"prefixes": list(map(str, overlay or DEFAULT_OVERLAY))}
        config = check(settings, ServerConfig, "the options")
    directory = config.server.state_dir
    with _unused(directory):
        former = membership_file.find(directory)
        if former is not None and len(former.servers) > 1:
            raise ConflictError(
                f"this server has lost its log, but belongs to cluster {former.cluster_id.hex()};"
                " while a majority of that cluster runs, replace it with `wgmap server invite"
                f" {config.server.name} --replace`, and otherwise empty {directory} first"
            )
        command = _bootstrap(config)
    entry = _first_entry(command)
    if config.etcd:
        etcd_founding.require_unused(config.etcd)
    _write_settings(path, settings)
    with _unused(directory):
        _save(directory, SavedMembership(command.cluster_id, command.servers))
    # The log comes last, because init can be repeated for as long as there is none.
    if config.etcd:
        etcd_founding.found(config.etcd, command.cluster_id, entry)
    else:
        _found_embedded_log(config, command.servers[0], entry)
    return config


class Refounding(NamedTuple):
    """The validated settings of the first server of a cluster that is restored from a backup."""

    path: Path
    config: ServerConfig
    settings: dict[str, Any] | None  # to be written to ``path``, if that is missing


def plan_refounding(
    path: Path, name: str, endpoints: Sequence[HostPort], control_prefix: IPv6Network
) -> Refounding:
    """Check, without any change, that a new cluster can be founded here to restore a backup.

    ``name`` counts only if the file at ``path`` is missing. Raises ConfigError, ConflictError.
    """
    if not path.exists():
        settings = _settings(name, endpoints or _own_addresses(()))
        if control_prefix != ControlSection().prefix:
            settings["control"] = {"prefix": str(control_prefix)}
        return Refounding(path, check(settings, ServerConfig, "the options"), settings)
    config = load(path, ServerConfig)
    _require_agreement(path, "control.prefix", control_prefix, config.control.prefix)
    _require_endpoints(path, endpoints, config)
    if config.etcd:
        etcd_founding.require_unused(config.etcd)
    return Refounding(path, config, None)


def clear(plan: Refounding, saved_keys: Mapping[str, bytes]) -> Path | None:
    """Move a stopped server's state aside for a new ``init``; return where it is now, if any.

    Hosts know a server by its keys. So it gets ``saved_keys``, by file name, or else keeps its own.
    Raises ConfigError, and ConflictError if the server runs.
    """
    directory = plan.config.server.state_dir
    with state_dir.as_owner(directory), state_dir.locked(directory):
        keys = {}
        for name in (state_dir.CONTROL_KEY, state_dir.MESH_KEY):
            saved = saved_keys.get(name)
            keys[name] = PrivateKey(saved) if saved else keyfile.find(directory / name)
        aside = state_dir.set_aside(directory)
        for name, key in keys.items():
            keyfile.load_or_create(directory / name, key)
    _write_settings(plan.path, plan.settings)
    return aside


def _found_embedded_log(config: ServerConfig, server: Server, entry: bytes) -> None:
    founder = member_of(server, config.mesh.raft_port)
    with _unused(config.server.state_dir):
        try:
            log_directory.found(config.server.state_dir, founder, entry)
        except LogError as error:
            raise WgmapError(str(error)) from error


def _bootstrap(config: ServerConfig) -> Bootstrap:
    """Make the keys, and return the command that creates the cluster. Raises ConfigError."""
    control_prefix = prefix_to_bytes(config.control.prefix)
    keys = state_dir.make_keys(config.server.state_dir)
    mesh_address, control_address = servers.addresses(control_prefix, config.server.name)
    server = Server(
        name=config.server.name,
        mesh_key=bytes(keys.mesh),
        control_key=bytes(keys.control),
        endpoints=own_endpoints(config),
        mesh_port=config.mesh_port,
        mesh_address=mesh_address,
        control_address=control_address,
    )
    return Bootstrap(
        cluster_id=os.urandom(CLUSTER_ID_BYTES),
        control_prefix=control_prefix,
        overlay=tuple(map(prefix_to_bytes, config.overlay.prefixes)),
        servers=(server,),
        origin=Origin(server.name, "init", datetime.now(UTC).isoformat(timespec="seconds")),
    )


def _first_entry(command: Bootstrap) -> bytes:
    """Return the first log entry, which has a new cluster's initial rows. Raises ConfigError."""
    entry, [result] = evaluate(Machine(), command.origin.server, [commands.encode(command)])
    if isinstance(result, commands.Refused):
        raise ConfigError(f"no cluster can be founded with these settings: {result}")
    return entry


def join(path: Path, invitation: Invitation, endpoints: Sequence[HostPort]) -> ServerConfig:
    """Join the cluster that made ``invitation``, without starting; return the configuration.

    ``path`` and ``endpoints`` are as for ``init``. After an interruption the same invitation can be
    used again. Raises ConfigError, ConflictError, and UnavailableError if no server decides.
    """
    if not invitation.server:
        raise ConfigError(
            "this invitation is for a host (wgmap-agent join); for a server, make one with"
            " `wgmap server invite NAME`"
        )
    if path.exists():
        config = load(path, ServerConfig)
        _require_agreement(path, "server.name", invitation.server, config.server.name)
        _require_agreement(path, "control.prefix", invitation.network, config.control.prefix)
        _require_endpoints(path, endpoints, config)
        settings = None
    else:
        members = [endpoint for server in invitation.servers for endpoint in server.endpoints]
        settings = _settings(invitation.server, endpoints or _own_addresses(members))
        if invitation.network != ControlSection().prefix:
            settings["control"] = {"prefix": str(invitation.network)}
        config = check(settings, ServerConfig, "the options")
    if config.control.insecure_listen:
        raise ConfigError(f"{path}: a server with control.insecure_listen cannot join others")
    directory = config.server.state_dir
    with _unused(directory):
        # The keys are saved before they are sent, so that the servers recognise a retry.
        keys = state_dir.make_keys(directory)
    cluster_in_etcd = etcd_founding.require_cluster(config.etcd) if config.etcd else None
    request = ServerRequest(
        control_key=bytes(keys.control),
        mesh_key=bytes(keys.mesh),
        endpoints=tuple(HostPort(own.host, own.port) for own in own_endpoints(config)),
        mesh_port=config.mesh_port,
        reads=VERSION,
    )
    # The temporary interface needs a name of its own, of at most 15 characters.
    answer = asyncio.run(join_client.ask(invitation, f"{config.mesh.interface[:14]}+", request))
    if answer.status is not Status.JOINED:
        fix = f"ask for a new one: wgmap server invite {invitation.server}"
        if answer.text.startswith(Reason.OTHER_ENGINE):
            fix = f"give {path} the same [etcd] section as the other servers, if any, and try again"
        raise ConflictError(f"the cluster refuses this invitation ({answer.text}); {fix}")
    membership = SavedMembership.decode(answer.text)
    if cluster_in_etcd not in (None, membership.cluster_id):
        raise ConfigError(
            f"{path}: [etcd] leads to another cluster than the invitation; correct the section, and"
            " join again with the same invitation"
        )
    _write_settings(path, settings)
    with _unused(directory):
        _save(directory, membership)
    return config


def _settings(name: str | None, endpoints: Sequence[HostPort]) -> dict[str, Any]:
    name = name or socket.gethostname().partition(".")[0]
    server = {"name": name, "state_dir": str(DEFAULT_STATE_DIR)}
    return {
        "server": {**server, "endpoints": list(map(str, endpoints))},
        "metrics": {"listen": _METRICS},
    }


def _require_agreement(path: Path, key: str, given: object, configured: object) -> None:
    if given and given != configured:
        problem = f"{path} sets {key} to {_format(configured)}, not {_format(given)}"
        raise ConfigError(f"{problem}; correct the file, or delete it to have a new one written")


def _format(value: object) -> str:
    return f"[{', '.join(map(str, value))}]" if isinstance(value, tuple) else str(value)


def _require_endpoints(path: Path, given: Sequence[HostPort], config: ServerConfig) -> None:
    if not config.server.endpoints:
        raise ConfigError(f"{path}: set server.endpoints to this machine's addresses or DNS names")
    _require_agreement(path, "server.endpoints", tuple(given), config.server.endpoints)


def _own_addresses(members: Sequence[HostPort]) -> list[HostPort]:
    """Return this machine's address in each family. Raises ConfigError if it has none.

    That is the source address towards one of the ``members``, or else that of the default route.
    Without either, it is the only address that the machine has in that family.
    """
    literals = [endpoint.address for member in members if (endpoint := member.literal)]
    hosts = []
    for family, elsewhere in _ELSEWHERE.items():
        version = 4 if family == socket.AF_INET else 6
        targets = [*(str(address) for address in literals if address.version == version), elsewhere]
        sources = filter(None, (_source_address(family, target) for target in targets))
        if host := next(sources, None) or _only_address(version):
            hosts.append(HostPort(host, 0))
    if not hosts:
        raise ConfigError(
            "cannot tell at which address this machine is reached; give it with --endpoint"
        )
    return hosts


def _source_address(family: socket.AddressFamily, target: str) -> str | None:
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.connect((target, _ANY_PORT))  # This sends nothing.
        source = ip_address(udp.getsockname()[0])
        return None if source.is_link_local or source.is_loopback else str(source)
    return None


def _only_address(version: int) -> str | None:
    async def list_addresses() -> list[str]:
        async with Network() as network:
            return [
                str(address.interface.ip)
                for address in await network.addresses()
                if address.scope == SCOPE_UNIVERSE
                and address.interface.version == version
                and address.interface.network.num_addresses > 1  # unlike those of tunnels
            ]

    addresses = asyncio.run(list_addresses())
    return addresses[0] if len(addresses) == 1 else None


@contextmanager
def _unused(directory: Path) -> Iterator[None]:
    """Lock a state directory as its owner. Raises ConflictError if a server has used it."""
    with state_dir.as_owner(directory):
        if log_directory.exists(directory) or etcd_position.exists(directory):
            raise ConflictError(
                f"this machine is a map server already, with its data in {directory}, so nothing"
                " was changed; if it was removed or wiped, stop it and empty that directory first"
            )
        with state_dir.locked(directory):
            yield


def _write_settings(path: Path, settings: Mapping[str, Any] | None) -> None:
    if settings is None:
        return
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(to_toml(settings))
        path.chmod(0o644)  # It has no secrets, and the service's user must read it.
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def _save(directory: Path, membership: SavedMembership) -> None:
    if not membership_file.save(directory, membership):
        raise WgmapError(f"cannot write {directory / membership_file.NAME}; is the disk full?")
