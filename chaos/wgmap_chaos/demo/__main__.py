"""``make demo``: the exit code is 0 only if every step passed."""

import os
import sys
from pathlib import Path

import click

from wgmap.clock import now
from wgmap.errors import ExitCode, WgmapError
from wgmap_chaos.demo.steps import Demo
from wgmap_chaos.lab import interruption
from wgmap_chaos.lab.cli import ENGINES
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.netem import MAX_DELAY_MS
from wgmap_chaos.lab.topology import Engine, GroupOptions

GROUP = GroupOptions("access", ("a3", "a4"))


@click.command()
@click.option(
    "--out", type=click.Path(path_type=Path), default="build/demo", help="Where to put the picture."
)
@click.option(
    "--delay", type=click.FloatRange(0, MAX_DELAY_MS), default=0.0, help="One-way delay in ms."
)
@click.option("--engine", type=ENGINES, default=Engine.EMBEDDED, help="Where servers keep the log.")
def main(out: Path, delay: float, engine: Engine) -> None:
    """Bring a lab up, run the demo's steps, take the lab down, and draw the timeline."""
    print(f"Three map servers ({engine}) and four signed agents over real WireGuard", flush=True)
    lab = Lab(
        servers=3, agents=4, hosts=2, engine=engine, group=GROUP, delay_ms=delay, is_signed=True
    )
    started = now()
    try:
        with interruption.interruptible(), lab:
            demo = Demo(lab, click.echo)
            demo.check(f"every agent registered after {now() - started:.1f} s", held=True)
            interruption.run(demo.run())
    except WgmapError as error:
        print(f"  FAIL {error}")
        sys.exit(ExitCode.FAILED)
    picture = out / "timeline.png"
    created = [directory for directory in picture.parents if not directory.exists()]
    demo.timeline.draw(picture)
    _chown_to_sudo_user([*created, picture])
    print(f"\nThe picture: {picture}")
    if demo.failures:
        print(f"{len(demo.failures)} of the steps did not hold.")
        sys.exit(ExitCode.FAILED)
    print("Every step held.")


def _chown_to_sudo_user(paths: list[Path]) -> None:
    uid = os.environ.get("SUDO_UID")
    gid = os.environ.get("SUDO_GID")
    if uid is None or gid is None:
        return
    for path in paths:
        os.chown(path, int(uid), int(gid))


if __name__ == "__main__":
    main()
