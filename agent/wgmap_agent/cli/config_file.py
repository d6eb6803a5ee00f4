"""Writes the options of ``join`` and ``enable-gateway`` into the agent's configuration file."""

import json
import re
from collections.abc import Iterable
from pathlib import Path

from wgmap.addresses import parse_network
from wgmap.errors import ConfigError
from wgmap.files import create_file
from wgmap.protocol.following import MAX_ROUTES
from wgmap_agent import config


def make_config(directory: Path) -> Path:
    """Return the path of ``agent.toml`` in a directory, and create the file if it is missing.

    The new file puts the agent's state and socket into the same directory. Raises ConfigError.
    """
    path = directory.resolve() / "agent.toml"
    if not path.exists():
        settings = {"state_dir": path.parent, "socket": path.with_suffix(".sock")}
        lines = (f"{name} = {json.dumps(str(value))}\n" for name, value in settings.items())
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with create_file(path) as file:
                file.write("".join(("[agent]\n", *lines)).encode())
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


def keep_local(path: Path, prefixes: Iterable[str]) -> None:
    """Write ``underlay.local_networks``, if any are given. Raises ConfigError."""
    try:
        networks = [str(parse_network(prefix)) for prefix in prefixes]
    except ValueError as error:
        raise ConfigError(f"--local-network: {error}") from error
    if networks:
        set_option(path, "local_networks", networks, section="underlay")


def set_flags(path: Path, **flags: bool) -> None:
    """Write those keys of ``[agent]`` that are true. Raises ConfigError."""
    for key, is_set in flags.items():
        if is_set:
            set_option(path, key, is_set)


def set_option(path: Path, key: str, value: int | str | list[str], section: str = "agent") -> None:
    """Write a key into a configuration file, and keep the file's comments. Raises ConfigError."""
    line = f"{key} = {json.dumps(value)}"
    try:
        old = path.read_text() if path.exists() else ""
        old = re.sub(rf"(?m)^ *{key} *= *(\[[^\]]*\])?.*\n?", "", old)
        new, has_section = re.subn(rf"(?m)^ *\[{section}\].*", rf"\g<0>\n{line}", old)
        if not has_section:
            new = f"{old}\n[{section}]\n{line}\n".lstrip()
        path.parent.mkdir(parents=True, exist_ok=True)
        is_new = not path.exists()
        path.write_text(new)
        if is_new:
            path.chmod(0o644)  # The agent runs as its own user, and root may have a strict umask.
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
