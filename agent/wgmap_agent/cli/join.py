"""``wgmap-agent join``: from an invitation to an agent that is registered."""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from wgmap.cli.progress import Progress
from wgmap.clock import now
from wgmap.config import parse
from wgmap.errors import ConfigError, UnavailableError, WgmapError
from wgmap.protocol import joining
from wgmap.protocol.joining import Answer, Invitation, InvitationError, Status
from wgmap.wg import keyfile
from wgmap_agent import config
from wgmap_agent.cli import join_client
from wgmap_agent.config import IDENTITY, Identity, Place
from wgmap_agent.host import control_client, daemon, store

UNIT = "wgmap-agent.service"
LOG = "agent.log"  # in the state directory; of an agent that no service manager has
LOG_LIMIT = "--max-log-bytes", "10000000"
NEW_KEY = "control-new.key"  # of a host that is about to join as another one
OWN = store.CONTROL_KEY, store.DATA_KEY, store.NEXT_KEY, store.STATE, IDENTITY  # who a host is
START_S = 30.0  # for the agent to be registered
POLL_S = 0.05
MAX_INPUT = 4096  # characters; an invitation has fewer than 400
ADVICE = {  # by how a refusal begins
    "the peer is revoked": "To join as another host: wgmap-agent join --new",
    "the control key is taken": "To join as another host: wgmap-agent join --new",
    "the invitation": "Ask for a new one: wgmap invite",
}


def read_invitation() -> Invitation:
    """Read an invitation from the standard input; raises ConfigError."""
    if sys.stdin.isatty():
        sys.stderr.write("Paste the invitation (`wgmap invite` prints one) and press Enter:\n")
        line = sys.stdin.readline()
    else:
        line = sys.stdin.read(MAX_INPUT)  # a mail program may have wrapped the line
    if not line.strip():
        raise ConfigError("no invitation came in; did `wgmap invite` fail?")
    try:
        return joining.read(line)
    except InvitationError as error:
        raise ConfigError(str(error)) from error


def make_config(directory: Path) -> Path:
    """Return the configuration of an agent that has all in one directory; raises ConfigError."""
    path = directory.resolve() / "agent.toml"
    if not path.exists():
        places = {"state_dir": path.parent, "socket": path.with_suffix(".sock")}
        lines = (f"{name} = {json.dumps(str(one))}\n" for name, one in places.items())
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _create(path) as file:
                file.write("".join(("[agent]\n", *lines)).encode())
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror}") from error
    return path


def set_control_port(path: Path, port: int) -> None:
    """Write ``agent.control_port`` into a configuration file; raises ConfigError."""
    if not 0 < port < 1 << 16:
        raise ConfigError(f"--control-port must be 1 to 65535, not {port}")
    try:
        old = re.sub(r"(?m)^ *control_port *=.*\n?", "", path.read_text()) if path.exists() else ""
        new, found = re.subn(r"(?m)^ *\[agent\].*", rf"\g<0>\ncontrol_port = {port}", old)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(new if found else f"{old}\n[agent]\ncontrol_port = {port}\n".lstrip())
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def join(invitation: Invitation, path: Path, *, new: bool, progress: Progress) -> Iterator[str]:
    """Make this host a peer and start its agent; yields what people are to know.

    ``path``: the agent's configuration file, if there is one. ``new``: the host forgets who it was.
    Raises WgmapErrors.
    """
    place = config.place(path)
    if new and (fixed := config.fixed_identity(path)):
        raise ConfigError(f"{path} says who this host is; for --new, remove {_and(fixed)} from it")
    if port := config.control_port(path):
        servers = tuple(replace(one, port=port) for one in invitation.servers)
        invitation = replace(invitation, servers=servers)
    saved = place.state_dir / IDENTITY
    before = saved.read_text() if saved.exists() and not new else ""
    # On disk before anybody hears of it: whoever asks again is the same host.
    store.make_keys(place.state_dir)
    key = keyfile.load_or_create(place.state_dir / (NEW_KEY if new else store.CONTROL_KEY))
    progress.say("waiting for the map servers")
    try:
        interface = f"{place.control_interface[:14]}+"
        answer = asyncio.run(join_client.ask(invitation, interface, key.public))
    except UnavailableError:  # the invitation may be long gone, and no server knows it
        if not before or not _is_registered(place):
            raise
        answer = Answer(Status.JOINED, before)
    if answer.status is not Status.JOINED:
        advice = (one for start, one in ADVICE.items() if answer.text.startswith(start))
        raise WgmapError(". ".join((answer.text, *advice)))
    if new:
        _forget(path, place)
        (place.state_dir / NEW_KEY).replace(place.state_dir / store.CONTROL_KEY)
    _save(place.state_dir, answer.text)
    agent = config.load(path).agent
    hosts = _and(one if one.num_addresses > 1 else one.network_address for one in agent.prefixes)
    if answer.text == before and _is_registered(place):
        yield f"This host is {agent.name} already: {hosts}."
        return
    yield f"This host is {agent.name}: {hosts}."
    progress.say("waiting until the agent is registered")
    yield _start(path, place)
    families = {prefix.version for prefix in agent.prefixes}
    reached = (prefix for prefix in agent.overlay if prefix.version in families)
    yield f"It reaches every member in {_and(reached)}."


def read_identity(path: Path) -> control_client.Json:
    """Return who a host is that has joined; raises ConfigError."""
    agent = config.load(path).agent
    prefixes = {name: [*map(str, getattr(agent, name))] for name in ("prefixes", "overlay")}
    return {"name": agent.name, "instance": agent.instance, **prefixes}


def _is_registered(place: Place) -> bool:
    with suppress(WgmapError):
        return bool(control_client.request(place.socket, {"op": "status"})["registered"])
    return False


def _forget(path: Path, place: Place) -> None:
    """End the agent with its tunnels, and set aside who this host was; raises WgmapErrors."""
    if _has_service(path):
        _systemctl("stop")
    with suppress(ConfigError):  # it never joined
        asyncio.run(daemon.down(path))
    for name in OWN:
        with suppress(FileNotFoundError):
            (place.state_dir / name).replace(place.state_dir / f"{name}.before")


def _save(directory: Path, identity: str) -> None:
    """Write the identity; it and the keys belong to the owner of the state directory."""
    parse(identity.encode(), Identity, "the map server's answer")
    new = directory / f"{IDENTITY}.new"
    with _create(new) as file:
        file.write(identity.encode())
        file.flush()
        os.fsync(file.fileno())
    new.replace(directory / IDENTITY)
    keyfile.sync_directory(directory)
    owner = directory.stat()
    for name in OWN:
        with suppress(FileNotFoundError):
            os.chown(directory / name, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _create(path: Path) -> BinaryIO:
    """Open a new file. We are root, and the directory's owner may have left a link there."""
    path.unlink(missing_ok=True)
    return path.open("xb")


def _start(path: Path, place: Place) -> str:
    """Start the agent and wait until it is registered; returns what is to know of that."""
    command = [sys.argv[0], "run", "--config", str(path)]
    if _has_service(path):
        _systemctl("enable")
        _systemctl("stop")
        _systemctl("start", "--no-block")  # it waits for as long as no map server answers
        done = "The agent runs, also after a reboot, and is registered."
    else:
        with suppress(UnavailableError):  # it did not run, or it ended
            control_client.request(place.socket, {"op": "stop"})
        with _create(place.state_dir / LOG) as log:
            subprocess.Popen(  # noqa: S603  # ourselves
                [*command, *LOG_LIMIT],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        done = f"The agent runs and is registered. After a reboot: {' '.join(command)}"
    end = now() + START_S
    while not _is_registered(place):
        if now() > end:
            raise UnavailableError("the host has joined, but is not registered: wgmap-agent status")
        time.sleep(POLL_S)
    return done


def _has_service(path: Path) -> bool:
    """Say whether systemd has a unit that runs the agent with this configuration file."""
    if not Path("/run/systemd/system").is_dir():
        return False
    return str(path) in _systemctl("show", "--property=ExecStart").split()


def _systemctl(*arguments: str) -> str:
    command = ("systemctl", *arguments, UNIT)
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise WgmapError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def _and(parts: Iterable[object]) -> str:
    *first, last = map(str, parts)
    return f"{', '.join(first)} and {last}" if first else last
