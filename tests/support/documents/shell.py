"""A shell on a test host that has the file system layout of a real machine.

A host has its own name and its own ``/etc``, ``/var/lib``, ``/var/backups`` and ``/run``. It is not
booted: the scripts in ``bin`` replace ssh, sudo, apt and systemd. tests/rollout uses the real ones.
"""

import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.waiting import TIMEOUT_S

PROGRAMS = Path(sys.executable).parent
SUBSTITUTES = Path(__file__).with_name("bin")
_OWN_FILES = """
mount -t tmpfs tmpfs /mnt
for dir in /etc /var/lib /var/backups; do
  mkdir -p /mnt/upper/$dir /mnt/work/$dir
  mount -t overlay overlay \
    -o lowerdir=$dir,upperdir=/mnt/upper/$dir,workdir=/mnt/work/$dir $dir || exit
done
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system tmp
hostname "$(basename "$PWD")"
rm -f /etc/resolv.conf; echo nameserver 127.0.0.66 > /etc/resolv.conf
echo $$ > pid
"""


class Shell:
    """A bash process that runs one command at a time."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._count = 0

    def run(self, command: str, deadline_s: float = TIMEOUT_S) -> tuple[int, str]:
        """Run a command; return its exit code and output. Raises AssertionError on timeout."""
        assert self._process.stdin is not None
        self._count += 1
        mark = f"--- end {self._count} "
        typed = f"{{ {command}\n}} < /dev/null; ENDED=$?; echo; echo '{mark}'$ENDED\n"
        self._process.stdin.write(typed.encode())
        self._process.stdin.flush()
        printed = self._until(re.compile(re.escape(mark) + r"(\d+)\n"), deadline_s, command)
        text, _, code = printed.rpartition(mark)
        return int(code), text.strip()

    def _until(self, end: re.Pattern[str], deadline_s: float, command: str) -> str:
        output = self._process.stdout
        assert output is not None
        until = time.monotonic() + deadline_s
        text = ""
        while not end.search(text):
            left = until - time.monotonic()
            ready = select.select([output], [], [], max(0.0, left))[0]
            assert ready, f"no end in {deadline_s} s: {command}\n{text}"
            chunk = os.read(output.fileno(), 65536)
            assert chunk, f"the shell ended: {command}\n{text}"
            text += chunk.decode(errors="replace")
        return text


@contextmanager
def shell(directory: Path, netns: str | None = None) -> Iterator[Shell]:
    """Open a shell in a directory; with ``netns``, on a host that is named like the directory."""
    host = ("ip", "netns", "exec", netns, "unshare", "--mount", "--uts") if netns else ()
    process = subprocess.Popen(
        (*host, "bash", "--noprofile", "--norc"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ
        | {"PATH": f"{SUBSTITUTES}:{PROGRAMS}:{os.environ['PATH']}", "no_proxy": "*"},
        cwd=directory,
        start_new_session=True,
    )
    try:
        session = Shell(process)
        code, text = session.run(_OWN_FILES if netns else ":")
        assert code == 0, text
        yield session
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()
