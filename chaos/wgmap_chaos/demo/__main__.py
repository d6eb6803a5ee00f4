"""``make demo``: the exit code is 0 only if every step passed."""

import asyncio
import shutil
import sys
from pathlib import Path

import click

from wgmap.clock import now
from wgmap.errors import ExitCode, WgmapError
from wgmap.wg import kernel
from wgmap_chaos.demo import playground
from wgmap_chaos.demo.steps import Demo
from wgmap_chaos.lab import interruption
from wgmap_chaos.lab.cli import DEFAULT_DIRECTORY, ENGINES
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.netem import MAX_DELAY_MS
from wgmap_chaos.lab.topology import Engine, GroupOptions

GROUP = GroupOptions("access", ("a3", "a4"))


@click.command()
@click.option(
    "--out", type=click.Path(path_type=Path), default="build/demo", help="For the picture and logs."
)
@click.option(
    "--delay", type=click.FloatRange(0, MAX_DELAY_MS), default=0.0, help="One-way delay in ms."
)
@click.option("--engine", type=ENGINES, default=Engine.EMBEDDED, help="Where servers keep the log.")
@click.option("--keep", is_flag=True, help="End with a running lab in .lab, to look around.")
def main(*, out: Path, delay: float, engine: Engine, keep: bool) -> None:
    """Run the demo's steps in a lab of their own, and draw their timeline."""
    if keep and Lab(DEFAULT_DIRECTORY).paths.inventory.exists():
        raise click.ClickException(
            f"there is a lab in {DEFAULT_DIRECTORY} already; end it first: make lab-down"
        )
    try:
        with interruption.interruptible():
            if failures := _run_steps(out, delay, engine):
                click.echo(f"{len(failures)} of the steps did not hold. The logs: {out / 'log'}")
                sys.exit(ExitCode.FAILED)
            if not keep:
                click.echo("Every step held. For a running lab with the web UI: make demo KEEP=1")
                return
            click.echo("Every step held. Starting a lab for you...\n")
            click.echo(playground.start(DEFAULT_DIRECTORY, engine))
    except WgmapError as error:
        click.echo(f"  FAIL {error}")
        sys.exit(ExitCode.FAILED)


def _run_steps(out: Path, delay_ms: float, engine: Engine) -> list[str]:
    """Return the checks that failed. The picture and the daemons' logs go to ``out``."""
    backend = "the kernel's WireGuard" if asyncio.run(kernel.available()) else "wireguard-go"
    click.echo(f"Three map servers ({engine}) and four signed agents, on {backend}")
    started = now()
    with Lab(
        servers=3, agents=4, hosts=2, engine=engine, group=GROUP, delay_ms=delay_ms, is_signed=True
    ) as lab:
        demo = Demo(lab, click.echo)
        demo.passed(f"every agent registered after {now() - started:.1f} s")
        interruption.run(demo.run())
        shutil.copytree(lab.paths.logs, out / "log", dirs_exist_ok=True)
    picture = out / "timeline.png"
    demo.timeline.draw(picture)
    click.echo(f"\nThe picture: {picture}")
    return demo.failures


if __name__ == "__main__":
    main()
