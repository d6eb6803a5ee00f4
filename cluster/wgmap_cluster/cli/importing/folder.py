"""The private folder into which an import writes devices' files, invitations and a hub's keys.

A new device's private key exists nowhere else, so no interruption may lose it. Before the first
change, the folder therefore gets a *journal* with the new peers and their keys. A repeated import
finds them there, and writes the missing files. A peer leaves the journal when its file is on the
disk, so the import of another list leaves it alone.
"""

import os
import stat
from collections.abc import Iterable
from pathlib import Path

import msgspec

from wgmap.errors import ConfigError
from wgmap.files import replace_file
from wgmap.wg.keys import PrivateKey

JOURNAL = ".unfinished"
Place = tuple[str, str]  # the names of a tenant and of its peer


class _Journal(msgspec.Struct):
    keys: dict[str, str] = {}  # of devices, by TENANT/NAME
    hosts: set[str] = set()  # likewise; an open invitation of these may have no file


class Folder:
    """The folder of an import. Methods raise ConfigError or OSError."""

    def __init__(self, path: Path) -> None:
        """Read the journal of an interrupted import, if any. Nothing is created yet."""
        self.path = path
        self.written = 0  # files
        self._journal = _Journal()
        self._new_keys: dict[str, PrivateKey] = {}  # also of devices that turn out to exist
        self.is_unfinished = os.path.lexists(path / JOURNAL)
        if self.is_unfinished:
            self.check()
            try:
                self._journal = msgspec.json.decode((path / JOURNAL).read_bytes(), type=_Journal)
            except msgspec.DecodeError as error:
                raise ConfigError(f"{path / JOURNAL} is damaged: {error}") from error

    def check(self) -> None:
        """Raise ConfigError if the folder exists, and another user could open it."""
        if not os.path.lexists(self.path):
            return
        status = self.path.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
            raise ConfigError(f"--out: {self.path} is not a folder of yours; choose another")
        if status.st_mode & 0o077:
            advice = "run chmod 700 on it, or choose a new one"
            raise ConfigError(f"--out: other users can open {self.path}; {advice}")

    def begin(self, devices: Iterable[Place], hosts: Iterable[Place]) -> None:
        """Create the folder, and write the journal with the peers that are about to be added."""
        self.path.mkdir(mode=0o700, exist_ok=True)
        self.check()
        self._journal.keys |= {_label(*each): self.key_of(*each).encode() for each in devices}
        self._journal.hosts.update(_label(*each) for each in hosts)
        replace_file(self.path / JOURNAL, msgspec.json.encode(self._journal))
        self.is_unfinished = True

    def key_of(self, tenant: str, name: str) -> PrivateKey:
        """Return the private key of a new device."""
        label = _label(tenant, name)
        if known := self._journal.keys.get(label):
            return PrivateKey.parse(known)
        return self._new_keys.setdefault(label, PrivateKey.generate())

    def lacks_invitation(self, tenant: str, name: str) -> bool:
        """Return whether an interrupted import may have invited a host, and lost the invitation."""
        path = self.path / invitation_path(tenant, name)
        is_written = path.exists() and path.stat().st_size > 0
        return _label(tenant, name) in self._journal.hosts and not is_written

    def write(self, relative: Path, text: str) -> None:
        """Write a file that only its owner can read."""
        path = self.path / relative
        path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(path, text.encode(), is_durable=False)
        self.written += 1

    def finish(self, peers: Iterable[Place]) -> None:
        """Flush all files to the disk at once, and then take these peers out of the journal."""
        if not self.is_unfinished:
            return
        os.sync()
        for label in (_label(*each) for each in peers):
            self._journal.keys.pop(label, None)
            self._journal.hosts.discard(label)
        self.is_unfinished = self._journal != _Journal()
        if self.is_unfinished:
            replace_file(self.path / JOURNAL, msgspec.json.encode(self._journal))
        else:
            (self.path / JOURNAL).unlink()


def _label(tenant: str, name: str) -> str:
    return f"{tenant}/{name.lower()}"


def invitation_path(tenant: str, name: str) -> Path:
    """Return the place of a host's invitation in the folder."""
    return Path(tenant, f"{name}.invitation")
