"""The command line of ``wgmap-chaos lab``; ``commands`` does the work."""

import math
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from wgmap.cli.program import PATH, global_option, global_value, print_result
from wgmap.cli.progress import Progress
from wgmap_chaos.lab import commands, console, topology
from wgmap_chaos.lab.inventory import Inventory
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.netem import MAX_DELAY_MS, Quality
from wgmap_chaos.lab.settings import PATIENCE_S
from wgmap_chaos.lab.topology import Engine, GroupOptions, Nat, NatGroup


class _Range(click.FloatRange):
    """A range that also rejects NaN, which passes every comparison of click's."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail("nan is not a number", param, ctx)
        return number


DEFAULT_DIRECTORY = Path(".lab")
MILLISECONDS = _Range(0, MAX_DELAY_MS)
PERCENT = _Range(0, 100)
DIR_OPTION = global_option("--dir", type=PATH, help="The lab's directory (default: .lab).")
ENGINES = click.Choice(Engine, case_sensitive=False)
# Their names are the fields of Quality.
QUALITY_OPTIONS = (
    click.Option(["--delay", "delay_ms"], type=MILLISECONDS, metavar="MS", help="One-way delay."),
    click.Option(["--loss", "loss_percent"], type=PERCENT, metavar="PERCENT", help="Packet loss."),
    click.Option(
        ["--duplicate", "duplicate_percent"],
        type=PERCENT,
        metavar="PERCENT",
        help="Share of packets that arrive twice.",
    ),
    click.Option(
        ["--jitter", "jitter_ms"], type=MILLISECONDS, metavar="MS", help="Maximum random delay."
    ),
)


@click.group()
def lab() -> None:
    """Manage a lab of servers and agents in network namespaces."""


@lab.command(params=list(QUALITY_OPTIONS))
@click.option("--servers", default=3, show_default=True, help="Number of map servers.")
@click.option("--responders", default=1, show_default=True, help="Number of responders per server.")
@click.option("--agents", default=4, show_default=True, help="Number of agents.")
@click.option("--hosts", default=0, show_default=True, help="Number of hosts that have not joined.")
@click.option(
    "--engine",
    type=ENGINES,
    default=Engine.EMBEDDED,
    help="Where servers keep their log (default: embedded); etcd adds three members.",
)
@click.option(
    "--nat",
    "nats",
    type=NatGroup.parse,
    multiple=True,
    metavar="NAMES=KIND",
    help=f"Put agents (a1, or a2,a3 together) behind a NAT of a kind: {', '.join(Nat)}.",
)
@click.option(
    "--group",
    type=GroupOptions.parse,
    metavar="NAME=MEMBERS",
    help="Make agents the gateways of a group with a floating address, such as access=a1,a2.",
)
@click.option("--devices", default=0, help="Number of the group's devices, which run wg-quick.")
@click.option("--lan", is_flag=True, help="Make the group's members the routers of a LAN.")
@click.option("--exit", "is_exit", is_flag=True, help="Make the group an exit node.")
@click.option(
    "--no-udp",
    multiple=True,
    metavar="NAME",
    help="Block all UDP of an agent or a host. The servers then offer TLS on port 443.",
)
@click.option(
    "--patient",
    "is_patient",
    is_flag=True,
    help=f"Let servers stall for {PATIENCE_S:g} s before they lose leadership or their lease.",
)
@click.option(
    "--signed",
    "is_signed",
    is_flag=True,
    help="Let the agents join with signed invitations. The key is in DIR/state/signer.",
)
def up(  # noqa: PLR0913  # one for each option
    *,
    servers: int,
    responders: int,
    agents: int,
    hosts: int,
    engine: Engine,
    nats: tuple[NatGroup, ...],
    group: GroupOptions | None,
    devices: int,
    lan: bool,
    is_exit: bool,
    no_udp: tuple[str, ...],
    is_patient: bool,
    is_signed: bool,
    **options: float | None,
) -> None:
    """Create a lab and leave it running."""
    if group:
        group = replace(group, devices=devices, has_lan=lan, is_exit=is_exit)
    elif devices or lan or is_exit:
        raise click.UsageError("--devices, --lan and --exit need --group, such as access=a1,a2")
    quality = Quality(**{name: value or 0.0 for name, value in options.items()})
    with _progress("making the lab"):
        inventory = commands.up(
            _directory(),
            servers,
            agents,
            quality,
            nats=nats,
            responders=responders,
            hosts=hosts,
            engine=engine,
            group=group,
            no_udp=no_udp,
            is_patient=is_patient,
            is_signed=is_signed,
        )
    _print_lab(inventory, "the lab is up")


@lab.command("set", params=list(QUALITY_OPTIONS))
def set_quality(**options: float | None) -> None:
    """Change the underlay's delay, loss, duplication or jitter."""
    quality = commands.set_quality(_directory(), **options)
    text = (
        f"one-way delay {quality.delay_ms:g} ms, jitter {quality.jitter_ms:g} ms,"
        f" loss {quality.loss_percent:g} %, duplicates {quality.duplicate_percent:g} %"
    )
    print_result(asdict(quality), text, indent=2)


@lab.command()
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
@click.argument("extra_ms", type=MILLISECONDS, metavar="MS")
def divert(source: str, target: str, extra_ms: float) -> None:
    """Add delay to the packets from one host to another; 0 removes it."""
    commands.divert(_directory(), source, target, extra_ms)
    result = {"source": source, "target": target, "extra_ms": extra_ms}
    print_result(result, f"{source} to {target}: {extra_ms:g} ms later", indent=2)


@lab.command()
@click.argument("group")
@click.argument("member")
def move(group: str, member: str) -> None:
    """Give a group's floating address to one member, as VRRP would."""
    commands.move(_directory(), group, member)
    print_result({"group": group, "member": member}, f"{member} has the address of {group}")


@lab.command()
@click.argument("action", type=click.Choice(["block", "allow"]))
@click.argument("names", nargs=-1, required=True)
def udp(action: str, names: tuple[str, ...]) -> None:
    """Block or allow all UDP of agents or hosts. Servers offer TLS only after `up --no-udp`."""
    is_blocked = action == "block"
    commands.set_udp(_directory(), names, is_blocked=is_blocked)
    text = f"UDP is {'blocked' if is_blocked else 'allowed'} for {', '.join(names)}"
    print_result({"names": names, "blocked": is_blocked}, text, indent=2)


@lab.command("start-servers")
@click.argument("names", nargs=-1)
def start_servers(names: tuple[str, ...]) -> None:
    """Start servers that are not running (default: all)."""
    with _progress("starting servers"):
        inventory = commands.start_servers(_directory(), names)
    _print_lab(inventory, "servers run")


@lab.command("start-agents")
@click.argument("names", nargs=-1)
def start_agents(names: tuple[str, ...]) -> None:
    """Start agents that are not running (default: all)."""
    with _progress("starting agents"):
        inventory = commands.start_agents(_directory(), names)
    _print_lab(inventory, "agents run")


@lab.command("start-etcd")
def start_etcd() -> None:
    """Start the members of etcd that are not running."""
    with _progress("starting etcd"):
        inventory = commands.start_etcd(_directory())
    _print_lab(inventory, "etcd runs")


@lab.command("exec", context_settings={"allow_interspersed_args": False})
@click.argument("host")
@click.argument("argv", nargs=-1, required=True, metavar="COMMAND...")
def execute(host: str, argv: tuple[str, ...]) -> None:
    """Run a command on a host or a device, as ssh would.

    wgmap and wgmap-agent talk to the daemon of that host. Other programs get its network, but see
    the files and processes of this machine.
    """
    commands.require_root()
    command = console.command(Lab(_directory()), host, argv)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and that would be inherited.
    os.execvp(command[0], command)  # noqa: S606  # the caller's own command


@lab.command()
def ui() -> None:
    """Serve the web UI until the lab ends, and print a link that is valid once."""
    commands.require_root()
    link = console.start_ui(Lab(_directory()))
    print_result({"link": link}, link)


@lab.command()
def down() -> None:
    """Remove a lab, or the remains of one."""
    with _progress("ending the lab"):
        commands.down(_directory())
    print_result({}, "the lab is gone")


for _command in (lab, *lab.commands.values()):
    _command.params.append(DIR_OPTION)


def _directory() -> Path:
    return Path(global_value("--dir") or DEFAULT_DIRECTORY)


@contextmanager
def _progress(text: str) -> Iterator[None]:
    with Progress("wgmap-chaos") as progress:
        progress.say(text)
        yield


def _print_lab(inventory: Inventory, headline: str) -> None:
    sizes = f"{len(inventory.servers)} servers, {len(inventory.agents)} agents"
    text = f"{headline}: {sizes}; see {topology.paths(_directory()).inventory}"
    print_result(inventory.model_dump(mode="json"), text, indent=2)
