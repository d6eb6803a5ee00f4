"""How programs exit."""

import subprocess
import sys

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
