"""``wgmap-agent enable-gateway``: makes a member of a group serve the group's devices.

The package's units for the interface, the resolver and the sysctl follow the files that are written
here. Running the command again adapts the resolver to a new pool, overlay or domain. It writes only
the files that differ, and restarts only the programs that read those, or that do not run.
"""

import shutil
from collections.abc import Iterable, Sequence
from ipaddress import ip_network
from pathlib import Path

from wgmap.addresses import IPAddress
from wgmap.cli import unit
from wgmap.config import check
from wgmap.errors import ConfigError, UnavailableError
from wgmap.files import replace_file
from wgmap.inputs import read_text
from wgmap.wg.keys import PrivateKey
from wgmap_agent import config, paths
from wgmap_agent.cli import forwarding
from wgmap_agent.cli.config_file import set_option
from wgmap_agent.cli.join import UNIT, poll_starting_agent
from wgmap_agent.config import AgentConfig, GatewaySection
from wgmap_agent.gateway import dnsmasq, preshared_keys
from wgmap_agent.host import control_client
from wgmap_agent.host.control_client import Json

RESOLVER_UNIT = "wgmap-agent-dns.service"
KEY_FILE = "gateway.key"  # next to the configuration file
RESOLVER_FILE = "dnsmasq.conf"  # likewise
PRESHARED_KEYS_FILE = "gateway.psk"  # next to the key
DROP_IN_FILE = Path(f"/etc/systemd/system/{UNIT}.d/30-gateway.conf")
DROP_IN = """\
# Written by wgmap-agent enable-gateway.
[Service]
# A gateway enlarges the socket buffers of its wireguard-go, which runs as the same user.
SystemCallFilter=pidfd_getfd
"""


def enable(
    path: Path,
    key_text: str,
    resolvers: Sequence[IPAddress] = (),
    preshared_keys_source: Path | None = None,
) -> Json:
    """Configure and start the gateway and its DNS resolver. Raises WgmapError.

    ``path`` is the agent's configuration file, and ``key_text`` the group's private key.
    ``resolvers``, if any, are saved as ``gateway.resolvers``, and a copy of the file
    ``preshared_keys_source`` becomes ``gateway.preshared_keys_file``. Returns the ``gateway`` of
    the agent's status, with the further key ``changed``.
    """
    given = [str(address) for address in resolvers]
    check({"resolvers": given}, GatewaySection, "--resolver")
    try:
        key = PrivateKey.parse(key_text)
    except ValueError as error:
        raise ConfigError(f"standard input must be the group's private key: {error}") from None
    preshared = _read_preshared_keys(preshared_keys_source) if preshared_keys_source else None
    settings = config.load(path)
    status = _status(settings)
    _check_host(path, status)
    _check_key(key, status["group"])

    key_file = settings.gateway.key_file or path.with_name(KEY_FILE)
    agent_changes = [
        _write_secret(key_file, key.encode().encode(), settings.agent.state_dir),
        set_option(path, "key_file", str(key_file), section="gateway"),
        _write_public(DROP_IN_FILE, DROP_IN),
        forwarding.enable(
            path, {prefix.version for prefix in settings.agent.overlay}, paths.SYSCTL
        ),
    ]
    if preshared is not None:
        copy = key_file.with_name(PRESHARED_KEYS_FILE)
        agent_changes += [
            _write_secret(copy, preshared, settings.agent.state_dir),
            set_option(path, "preshared_keys_file", str(copy), section="gateway"),
        ]
    restarts_agent = any(agent_changes) or not _is_running(status)
    if restarts_agent:
        unit.systemctl("daemon-reload")
        unit.restart(UNIT)
    gateway = _wait_for_gateway(settings)

    if given:
        set_option(path, "resolvers", given, section="gateway")
    text = resolver_settings(config.load(path), gateway["pools"])
    is_rewritten = _write_public(path.with_name(RESOLVER_FILE), text)
    restarts_resolver = is_rewritten or not unit.is_running(RESOLVER_UNIT)
    if restarts_resolver:
        unit.systemctl("restart", RESOLVER_UNIT)
    return {**gateway, "changed": restarts_agent or restarts_resolver}


def _check_host(path: Path, status: Json) -> None:
    """Raise ConfigError, before any change, if this host cannot run a gateway."""
    if not unit.is_installed(UNIT, path):
        raise ConfigError(
            f"systemd does not run the agent with {path}; install the package wgmap-agent,"
            " or set gateway.key_file and run a resolver yourself"
        )
    if shutil.which("dnsmasq") is None:
        raise ConfigError("devices need a resolver on this host: apt install dnsmasq-base")
    if status["group"] is None:
        raise ConfigError(
            f"this host is in no group; on a map server: wgmap peer set {status['name']}"
            " --group GROUP"
        )


def _check_key(key: PrivateKey, group: Json) -> None:
    """Raise ConfigError unless ``key`` matches the group's public gateway key.

    A wrong key must not overwrite the saved one, which may be the only copy.
    """
    name = group["name"]
    expected = group["gateway_key"]
    if expected == str(key.public):
        return
    command = f"on a map server: wgmap group set {name} --gateway-key {key.public}"
    if expected is None:
        raise ConfigError(f"the group {name} has no gateway key; {command}")
    raise ConfigError(
        f"this is not the key of {name}: its public key is {key.public}, not {expected}."
        f" Give the group's key; or, to change that for all devices, {command}"
    )


def _read_preshared_keys(source: Path) -> bytes:
    """Return the validated content of a file of preshared keys, in UTF-8. Raises ConfigError."""
    try:
        text = read_text(source, preshared_keys.MAX_FILE_BYTES)
    except ConfigError as error:
        raise ConfigError(
            f"--preshared-keys: {error}; give a file with the output of"
            " `wg show INTERFACE preshared-keys`"
        ) from error
    preshared_keys.parse(text, source)
    return text.strip().encode()


def _write_secret(path: Path, content: bytes, state_dir: Path) -> bool:
    """Save keys with mode 0600, owned like ``state_dir``; return whether the file has changed.

    Raises ConfigError.
    """
    try:
        owner = state_dir.stat()
        if path.exists() and path.read_bytes().strip() == content:
            saved = path.stat()
            if saved.st_uid == owner.st_uid and not saved.st_mode & 0o077:
                return False
        replace_file(path, content + b"\n", owner=(owner.st_uid, owner.st_gid))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return True


def _write_public(path: Path, text: str) -> bool:
    """Write a world-readable file, such as dnsmasq's; return whether its content has changed.

    Raises ConfigError.
    """
    try:
        if path.exists() and path.read_bytes() == text.encode():
            return False
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        path.chmod(0o644)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return True


def _is_running(status: Json) -> bool:
    return status["gateway"] is not None and bool(status["gateway"]["is_running"])


def _status(settings: AgentConfig) -> Json:
    return control_client.request(settings.agent.socket, {"op": "status"})


def _wait_for_gateway(settings: AgentConfig) -> Json:
    """Return the status of the gateway once it runs and the host is registered.

    Raises UnavailableError with the problems.
    """
    problems: list[Json] = []
    for status in poll_starting_agent(settings.agent.socket):
        if status["registered"] and _is_running(status):
            return dict(status["gateway"])
        problems = status["problems"]
    reason = "; ".join(problem["what"] for problem in problems)
    guess = "its group may have no pool, or the host is not registered"
    raise UnavailableError(
        f"the gateway does not start: {reason or guess}. Change that, and run this command again"
    )


def resolver_settings(settings: AgentConfig, pools: Iterable[str]) -> str:
    """Return the configuration for dnsmasq, which listens on each device pool's first address."""
    addresses = (str(ip_network(pool)[1]) for pool in pools)
    return f"# Written by wgmap-agent enable-gateway.\n{dnsmasq.make_config(settings, addresses)}"
