"""Keeps the agents' last endpoints over a reboot, in a file with a key and an endpoint a line.

The endpoints stay text until one is used, which makes a million of them cheap to load and to save.
"""

import threading
from binascii import a2b_base64, b2a_base64
from collections.abc import Container, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

from wgmap.wg.kernel import MAX_PEERS
from wgmap.wg.keys import KEY_BYTES
from wgmap_cluster.runtime import state_dir

_MAX_LINE_BYTES = 128  # A longer line is read in parts, each of which counts as a line.


class EndpointsFile:
    """The saved endpoints. They are only hints, so a missing file or a bad line is ignored.

    Attributes:
        endpoints: The text of each peer's endpoint, by its key. A loaded one may be invalid.
    """

    def __init__(self, path: Path) -> None:
        self.endpoints: dict[bytes, str] = {}
        self._path = path
        self._is_saved = True
        self._lock = threading.Lock()  # A save's thread outlives the cancellation of its task.
        with suppress(OSError), path.open("rb") as file:
            for line in islice(iter(lambda: file.readline(_MAX_LINE_BYTES), b""), MAX_PEERS):
                self._load_line(line)

    def _load_line(self, line: bytes) -> None:
        try:
            encoded_key, endpoint = line.split()
            if len(key := a2b_base64(encoded_key, strict_mode=True)) == KEY_BYTES:
                self.endpoints[key] = endpoint.decode("ascii")
        except ValueError:
            return

    def save(self, seen: Iterable[tuple[bytes, str]], kept: Container[bytes] | None = None) -> None:
        """Add the endpoints that were just ``seen``, and write the file if anything has changed.

        With ``kept``, the endpoints of all other keys are dropped.
        """
        with self._lock:
            endpoints = self.endpoints
            for key, endpoint in seen:
                if endpoints.get(key) != endpoint:
                    endpoints[key] = endpoint
                    self._is_saved = False
            for key in [] if kept is None else [key for key in endpoints if key not in kept]:
                del endpoints[key]
                self._is_saved = False
            if not self._is_saved:
                self._is_saved = state_dir.write(self._path, self._text())

    def _text(self) -> str:
        return "".join(
            f"{b2a_base64(key, newline=False).decode()} {endpoint}\n"
            for key, endpoint in self.endpoints.items()
        )
