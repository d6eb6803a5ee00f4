"""The file with the preshared keys of devices, in the format of ``wg show IF preshared-keys``.

The keys come from a file on each member of the group, because a key that passed through the
classical control tunnels would not resist a quantum computer. No error quotes the file's content.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TypeAlias

from wgmap.errors import ConfigError
from wgmap.inputs import read_text
from wgmap.wg import keyfile
from wgmap.wg.keys import NO_PRESHARED_KEY, PresharedKey, PublicKey

PresharedKeys: TypeAlias = Mapping[PublicKey, PresharedKey]  # by the device's public key
MAX_FILE_BYTES = 32 << 20  # for over 300,000 devices
NO_KEY = "(none)"  # as wg prints it for a peer without a preshared key
LINE_FIX = "write one line for each device, as `wg show INTERFACE preshared-keys` prints it"
EMPTY = (
    "the file is empty, as after a failed export; run `wg show INTERFACE preshared-keys` as root"
    " while that interface is up, or name no file if no device has a preshared key"
)


class PresharedKeysError(ConfigError):
    """A file of preshared keys is unreadable or invalid, or has unsafe permissions."""


def load(path: Path | None) -> PresharedKeys:
    """Read the file of ``gateway.preshared_keys_file``, if any. Raises PresharedKeysError."""
    if path is None:
        return {}
    try:
        keyfile.check_mode(path, path.stat(), "the preshared keys")
        text = read_text(path, MAX_FILE_BYTES)
    except OSError as error:
        raise PresharedKeysError(f"{path}: {error.strerror}") from error
    except ConfigError as error:
        raise PresharedKeysError(str(error)) from error
    return parse(text, path)


def parse(text: str, source: Path) -> PresharedKeys:
    """Return the keys in the text of the file ``source``. Raises PresharedKeysError."""
    if not text.strip():
        raise PresharedKeysError(f"{source}: {EMPTY}")
    keys: dict[PublicKey, PresharedKey] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        if not line.strip():
            continue
        try:
            device, key = _parse_line(line)
        except ValueError as error:
            raise PresharedKeysError(f"{source}, line {number}: {error}; {LINE_FIX}") from None
        if keys.setdefault(device, key) != key:
            reason = "an earlier line gives this device another key"
            raise PresharedKeysError(f"{source}, line {number}: {reason}; delete one of them")
    return {device: key for device, key in keys.items() if key != NO_PRESHARED_KEY}


def _parse_line(line: str) -> tuple[PublicKey, PresharedKey]:
    """Return a line's public and preshared key. Raises ValueError, which shows neither."""
    match line.split():
        case [device, key]:
            preshared_key = NO_PRESHARED_KEY if key == NO_KEY else PresharedKey.parse(key)
            return PublicKey.parse(device), preshared_key
        case _:
            raise ValueError("expected a public key and a preshared key")
