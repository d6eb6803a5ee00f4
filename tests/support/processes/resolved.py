"""The real systemd-resolved, in a network namespace and on a private bus.

It has its own ``/run`` and ``/etc``, so it changes nothing on this machine.
``scripts/setup.sh resolved`` unpacks it into the environment; an installed one also serves.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.lab import execute
from support.waiting import TIMEOUT_S, wait_until

PROGRAMS = [
    (root, root / subdirectory / "systemd-resolved")
    for root in (Path(sys.prefix, "resolved"), Path("/"))
    for subdirectory in ("lib/systemd", "usr/lib/systemd")
    if (root / subdirectory / "systemd-resolved").exists()
]
_BUS_CONFIG = """<busconfig>
    <listen>{address}</listen> <auth>EXTERNAL</auth>
    <policy context="default">
        <allow user="*"/> <allow own="*"/> <allow send_destination="*"/> <allow receive_sender="*"/>
    </policy>
</busconfig>"""
# $0 is the program, and $1 its settings. The user root keeps it from dropping access to our files.
_START = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /etc
mkdir /etc/systemd /run/systemd
printf '[Resolve]\\n%s\\n' "$1" > /etc/systemd/resolved.conf
echo systemd-resolve:x:0:0::/: > /etc/passwd
echo 0123456789abcdef0123456789abcdef > /etc/machine-id
exec "$0"
"""


class Bus:
    """A system bus that may be stopped, and the programs that use it."""

    def __init__(self, directory: Path) -> None:
        self._socket = directory / "bus"
        self._config = directory / "bus.conf"
        self.address = f"unix:path={self._socket}"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the bus."""
        self._config.write_text(_BUS_CONFIG.format(address=self.address))
        command = ("dbus-daemon", f"--config-file={self._config}", "--print-address")
        with _running(*command, env={}) as process:
            assert process.stdout is not None
            assert process.stdout.readline(), "dbus-daemon does not start"
            yield

    @contextmanager
    def resolved(self, netns: str, settings: str = "") -> Iterator[None]:
        """Run systemd-resolved with these lines in resolved.conf."""
        _, program = PROGRAMS[0]
        command = ("ip", "netns", "exec", netns, "sh", "-ec", _START, str(program), settings)
        with _running(*command, env=self._environment()):
            wait_until(lambda: self.resolvectl(netns, "dns"), "systemd-resolved answers")
            yield

    def resolvectl(self, netns: str, *arguments: str) -> str:
        """Run resolvectl, and return its standard output."""
        root, _ = PROGRAMS[0]
        command = ("ip", "netns", "exec", netns, str(root / "usr/bin/resolvectl"), *arguments)
        return execute(*command, env=self._environment()).stdout

    def _environment(self) -> dict[str, str]:
        root, _ = PROGRAMS[0]
        libraries = ":".join(map(str, root.glob("usr/lib/*-linux-gnu*/systemd")))
        return {"DBUS_SYSTEM_BUS_ADDRESS": self.address, "LD_LIBRARY_PATH": libraries}


@contextmanager
def _running(*command: str, env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, env=os.environ | env, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)
