"""What is on disk: private keys, and one file with what the core knows between runs.

A disk that is full or read-only never ends the agent: it has everything in memory, and tries again.
It needs nothing from the disk but its keys.
"""

import asyncio
import contextlib
import fcntl
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, ConflictError, UnavailableError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.types import Saved, ServerInfo

CONTROL_KEY, DATA_KEY, NEXT_KEY, STATE = "control.key", "data.key", "data-next.key", "state.json"
READER = TypeAdapter(Saved)

log = Log("agent.store")


def make_keys(directory: Path) -> dict[str, str]:
    """Make the private keys that are missing; return the public ones by name. ConfigError."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}") from error
    files = {"control_key": CONTROL_KEY, "data_key": DATA_KEY}
    return {
        name: str(keyfile.load_or_create(directory / file).public) for name, file in files.items()
    }


def learned_servers(directory: Path) -> tuple[ServerInfo, ...]:
    """Return the map servers that the cluster has named, if they are not the configured ones."""
    with contextlib.suppress(OSError, ValueError):
        return READER.validate_python(json.loads((directory / STATE).read_bytes())).servers
    return ()


class Store:
    """The state folder of a running agent."""

    def __init__(self, directory: Path, problems: Problems) -> None:
        """Lock the folder; raises UnavailableError, ConflictError where an agent runs with it."""
        self._directory, self.problems = directory, problems
        self._owner = ""
        self._latest: Saved | None = None  # by this run; it may be newer than the file
        self._written: Saved | None = None
        self._new_key = PrivateKey.generate()  # the data key, where there is none
        self._on_device: PublicKey | None = None
        self._disk = ThreadPoolExecutor(1)  # packets don't wait for a slow one
        # The data key that replaces the present one; None: the key is not rotated.
        self.next_key = partial(self._load, NEXT_KEY)
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise UnavailableError(f"{directory}: {error.strerror}") from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(self._lock)
            raise ConflictError(f"{directory}: in use by another wgmap-agent") from error

    def close(self) -> None:
        """Write what is left to write, once, and unlock the folder."""
        self._disk.submit(self._write).result()
        self._disk.shutdown()
        os.close(self._lock)

    def control_key(self) -> PrivateKey:
        """Return the identity of this host; raises ConfigError."""
        path = self._directory / CONTROL_KEY
        if key := keyfile.find(path):
            return key
        raise ConfigError(f"{path}: no key; make one: wgmap-agent keygen --dir {path.parent}")

    def data_key(self) -> PrivateKey:
        """Return the data key, a new one where it is missing or damaged; raises ConfigError."""
        if key := self._load(DATA_KEY):
            return key
        with contextlib.suppress(ConfigError):  # it is written as soon as the disk takes it
            return keyfile.load_or_create(self._directory / DATA_KEY, self._new_key)
        return self._new_key

    def _load(self, name: str) -> PrivateKey | None:
        path = self._directory / name
        try:
            return keyfile.find(path)
        except keyfile.KeyFileError as error:  # otherwise the disk fails, and the key may be good
            _set_aside(path, error)
            return None

    def make_next_key(self) -> PrivateKey:
        """Make the data key that is to be used next; ConfigError where it can't be on disk."""
        self.use_next_key(self._on_device)  # the disk may have refused that then
        if self.next_key() is not None:
            raise ConflictError("the data key is being rotated")
        return keyfile.load_or_create(self._directory / NEXT_KEY)

    def use_next_key(self, key: PublicKey | None) -> None:
        """Note that the device has this data key: if it is the next one, it is that no more."""
        self._on_device = key
        with contextlib.suppress(OSError, ConfigError):  # then the next start rotates to it again
            if (new := self.next_key()) and new.public == key:
                os.utime(self._directory / NEXT_KEY)  # since when it is in use
                (self._directory / NEXT_KEY).replace(self._directory / DATA_KEY)
                log.info("data key rotation finished", key=key)

    def written_at(self, name: str) -> float:
        """Return when a file was written (seconds since 1970); 0: there is none."""
        with contextlib.suppress(OSError):
            return (self._directory / name).stat().st_mtime
        return 0.0

    def load(self, owner: str) -> Saved:
        """Return what ``owner`` (a key, its instance) has saved; an invalid file is moved aside."""
        if self._latest is not None and owner == self._owner:
            return self._latest
        self._owner = owner
        path = self._directory / STATE
        try:
            found = json.loads(path.read_bytes())
            return READER.validate_python(found) if found["owner"] == owner else Saved()
        except FileNotFoundError:
            return Saved()
        except (OSError, ValueError, KeyError, TypeError) as error:
            _set_aside(path, error)
            return Saved()

    def save(self, saved: Saved) -> None:
        """Have this written soon."""
        self._latest = saved
        self.keep()

    def keep(self) -> None:
        """Have written what the disk has not taken yet; its time says that the agent still runs."""
        asyncio.get_running_loop().run_in_executor(self._disk, self._write)

    def _write(self) -> None:
        path, saved = self._directory / STATE, self._latest
        try:
            keyfile.load_or_create(self._directory / DATA_KEY, self._new_key)
            if saved is not None and saved is not self._written:
                new = path.with_suffix(".new")
                new.touch(mode=0o600)
                with new.open("w", encoding="ascii") as file:
                    json.dump({"owner": self._owner, **_plain(saved)}, file)
                    file.flush()
                    os.fsync(file.fileno())
                new.replace(path)
                self._written = saved
            elif path.exists():
                os.utime(path)
        except (OSError, ConfigError) as error:
            fix = f"make {self._directory} writable, with free space"
            self.problems.add(now(), self, f"state is not saved: {error}", fix)
        else:
            self.problems.remove(self)


def _set_aside(path: Path, error: Exception) -> None:
    log.warning("invalid file was moved aside", path=path, reason=error)
    with contextlib.suppress(OSError):
        path.rename(path.with_suffix(".damaged"))


def wall_time() -> float:
    """Return the seconds since 1970."""
    return time.clock_gettime(time.CLOCK_REALTIME)


def _plain(value: Any) -> Any:
    """Return what JSON can say: addresses, prefixes and keys are texts."""
    if is_dataclass(value):
        return {one.name: _plain(getattr(value, one.name)) for one in fields(value)}
    if isinstance(value, dict):
        return {str(name): one for name, one in value.items()}
    if isinstance(value, tuple) and not isinstance(value, Endpoint):
        return [*map(_plain, value)]
    return value if value is None or isinstance(value, int | float) else str(value)
