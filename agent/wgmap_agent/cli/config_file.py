"""Writes the options of ``join`` and ``enable-gateway`` into the agent's configuration file."""

import os
import stat
from collections.abc import Iterable
from pathlib import Path

import tomlkit
from tomlkit.exceptions import TOMLKitError

from wgmap.addresses import parse_network
from wgmap.config import MAX_FILE_BYTES, to_toml
from wgmap.errors import ConfigError
from wgmap.files import create_file, replace_file
from wgmap.inputs import read_text
from wgmap.protocol.assignments import MAX_ROUTES
from wgmap_agent import config


def make_config(directory: Path) -> Path:
    """Return the path of ``agent.toml`` in a directory, and create the file if it is missing.

    The new file puts the agent's state and socket into the same directory. Raises ConfigError.
    """
    path = directory.resolve() / "agent.toml"
    if not path.exists():
        settings = {"state_dir": str(path.parent), "socket": str(path.with_suffix(".sock"))}
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with create_file(path) as file:
                file.write(to_toml({"agent": settings}).encode())
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror}") from error
    return path


def set_control_port(path: Path, port: int) -> None:
    """Write ``agent.control_port`` into a configuration file. Raises ConfigError."""
    if not 1 <= port <= 65535:
        raise ConfigError(f"--control-port must be 1 to 65535, not {port}")
    set_option(path, "control_port", port)


def offer_routes(path: Path, routes: Iterable[str], *, is_managed: bool) -> None:
    """Write ``agent.routes`` and ``agent.managed_routes``, if given. Raises ConfigError."""
    try:
        networks = [str(config.check_route(parse_network(route))) for route in routes]
    except ValueError as error:
        raise ConfigError(f"--route: {error}") from error
    if len(networks) > MAX_ROUTES:
        raise ConfigError(f"--route: a host can offer {MAX_ROUTES} networks; give wider ones")
    if networks:
        set_option(path, "routes", networks)
    if is_managed:
        set_option(path, "managed_routes", is_managed)


def keep_local(path: Path, prefixes: Iterable[str], *, keeps_none: bool = False) -> None:
    """Write ``underlay.local_networks`` if prefixes are given. Raises ConfigError.

    With ``keeps_none``, an empty list is written, which lets the overlay hide local networks.
    """
    try:
        networks = [str(parse_network(prefix)) for prefix in prefixes]
    except ValueError as error:
        raise ConfigError(f"--local-network: {error}") from error
    if networks and keeps_none:
        raise ConfigError("give either --local-network or --no-local-networks, not both")
    if networks or keeps_none:
        set_option(path, "local_networks", networks, section="underlay")


def set_flags(path: Path, **flags: bool) -> None:
    """Write the given flags into ``[agent]``, skipping false ones. Raises ConfigError."""
    for key, is_set in flags.items():
        if is_set:
            set_option(path, key, is_set)


def set_option(path: Path, key: str, value: int | str | list[str], section: str = "agent") -> bool:
    """Write a key into a configuration file, and keep the file's comments. Raises ConfigError.

    Returns whether the file had another value.
    """
    try:
        document = tomlkit.parse(read_text(path, MAX_FILE_BYTES) if path.exists() else "")
        table = document.setdefault(section, {})
        if not isinstance(table, dict):
            raise ConfigError(f"{path}: {section}: expected a section")
        if table.get(key) == value:
            return False
        table[key] = value
        _save(path.resolve(), document.as_string())
    except TOMLKitError as error:
        raise ConfigError(f"{path}: {error}; correct the file, and repeat the command") from error
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return True


def _save(path: Path, text: str) -> None:
    """Replace a file atomically, and keep its owner and mode. Raises OSError."""
    if path.exists():
        old = path.stat()
        mode = stat.S_IMODE(old.st_mode)
        owner = old.st_uid, old.st_gid
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        mode = 0o644
        owner = None
    umask = os.umask(0)  # The agent runs as its own user, and root may have a strict umask.
    try:
        replace_file(path, text.encode(), mode=mode, owner=owner)
    finally:
        os.umask(umask)
