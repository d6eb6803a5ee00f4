"""How programs exit."""

import subprocess
import sys

ENDLESS = """
import itertools, sys
from wgmap.cli.exit import finish
sys.exit(finish("wgmap", lambda: any(map(print, itertools.count()))))
"""


def test_a_reader_that_has_enough_is_no_failure() -> None:
    command = ["bash", "-c", 'set -o pipefail; "$0" -c "$1" | head -1', sys.executable, ENDLESS]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "0\n", "")
