"""The CPU time of a whole command, with Python's start, beside that of the previous release."""

import os
from collections.abc import Iterator

from bench.commands.server import run_process, serving, wgmap
from bench.runner import Run
from bench.samples import Sample, Target
from bench.support import previous_release
from bench.unit_costs import CURRENT, PREVIOUS
from wgmap.wg.keys import PrivateKey

COMMANDS = {
    "--version": "--version",
    "status": "status",
    "peer list": "peer list",
    "device add": "device add phone-{n}",
}
TARGETS = [
    Target(f"starts/{name}/{CURRENT}", f"starts/{name}/{PREVIOUS}", "client", 0.5)
    for name in COMMANDS
]


def measure(run: Run) -> Iterator[Sample]:
    """Run the commands of both releases in turn, against the present server."""
    with previous_release.checked_out(run) as sources, serving(run):
        hub = f"--address 192.0.2.9 --gateway-key {PrivateKey.generate().public}"
        wgmap(f"group add vpn --prefix 10.66.2.0/24 {hub}")
        releases = [(PREVIOUS, previous_release.environment(sources)), (CURRENT, dict(os.environ))]
        for name, command in COMMANDS.items():
            for number, (release, environment) in enumerate(releases * run.size(11, short=2)):
                cpu_ms = run_process(command.format(n=number), environment).cpu_ms
                if number >= len(releases):  # The first run has compiled the modules.
                    yield Sample(f"{name}/{release}", "client", cpu_ms, "ms")
