"""How programs exit."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from wgmap.cli.exit import finish

ENDLESS = """
import itertools, sys
from wgmap.cli.exit import finish
sys.exit(finish("wgmap", lambda: any(map(print, itertools.count()))))
"""
INTERRUPTED_IN_A_FINALIZER = """
import signal, sys, time
from wgmap.cli.exit import finish
class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)
def work():
    Garbage()
    time.sleep(20)
    return 0
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.exit(finish("wgmap", work))
"""


def test_a_closed_output_pipe_ends_the_program_quietly_with_exit_code_0() -> None:
    command = ["bash", "-c", 'set -o pipefail; "$0" -c "$1" | head -1', sys.executable, ENDLESS]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "0\n", "")


def test_ctrl_c_during_a_finalizer_is_not_lost() -> None:
    command = [sys.executable, "-c", INTERRUPTED_IN_A_FINALIZER]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (ended.returncode, ended.stderr) == (130, "")


def test_an_error_of_the_operating_system_names_its_program_or_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert finish("wgmap", lambda: subprocess.call(["./setsid"])) == 1
    assert finish("wgmap", lambda: Path("old").rename("new").stat().st_size) == 1
    assert finish("wgmap", lambda: Path("two\nlines").stat().st_size) == 1
    assert finish("wgmap", lambda: os.write(-1, b"")) == 1
    program, files, escaped, nameless = capsys.readouterr().err.splitlines()
    assert program == "wgmap: ./setsid: No such file or directory"
    assert files == "wgmap: old -> new: No such file or directory"
    assert escaped.endswith("lines: No such file or directory")
    assert nameless == "wgmap: Bad file descriptor"
