"""The lab that ``make demo KEEP=1`` leaves running: an ISP with a phone and two customers.

It is a new lab, because the demo's own ends up compromised. It is also unsigned, so that the
web UI can invite hosts and add devices. docs/start/quickstart.md goes on from here.
"""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

from wgmap_chaos.lab import commands, console, interruption, shell
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import Engine, GroupOptions
from wgmap_chaos.lab.waiting import Deadline

DELAY_MS = 20  # one way
GROUP = GroupOptions("access", ("a3", "a4"), devices=1)
COMPANIES = {"acme": "Acme Bäckerei GmbH", "globex": "Globex Logistik AG"}
POOLS = dict.fromkeys(COMPANIES, "10.66.8.0/24")
FIRST_ADDRESS = "10.66.8.1"  # Each tenant's first host gets it.
CUSTOMERS = (  # the tenant, name and tags of the lab's hosts h1 to h4
    ("acme", "cpe-berlin-01", ["plan=gold", "site=berlin"]),
    ("acme", "cpe-hamburg-02", ["plan=basic", "site=hamburg"]),
    ("globex", "cpe-munich-01", ["site=munich"]),
    ("globex", "cpe-vienna-02", ["site=vienna"]),
)
WELCOME = """\
The lab is healthy, and pings flow through its tunnels.
  ms1 to ms3  map servers
  a1 to a4    the ISP's own hosts; a3 and a4 are the gateways of the phone d1
  h1 to h4    the hosts of the tenants acme and globex; h5 has not joined

The web UI (valid once; for another link: sudo .venv/bin/wgmap-chaos lab ui):
  {link}

Five commands to try:
  sudo .venv/bin/wgmap-chaos lab exec ms1 wgmap status
  sudo .venv/bin/wgmap-chaos lab exec ms1 wgmap tenant list
  sudo .venv/bin/wgmap-chaos lab exec ms1 wgmap peer list
  sudo .venv/bin/wgmap-chaos lab exec d1 ping -c 3 a2.wgmap
  sudo .venv/bin/wgmap-chaos lab exec a1 wgmap-agent status

docs/start/quickstart.md goes on from here. To end the lab: make lab-down"""


def start(directory: Path, engine: Engine) -> str:
    """Start the lab, and return the text that introduces it.

    Raises WgmapError, after which nothing of the lab is left but its logs.
    """
    hosts = len(CUSTOMERS) + 1
    quality = Quality(DELAY_MS)
    commands.up(
        directory, servers=3, agents=4, quality=quality, hosts=hosts, engine=engine, group=GROUP
    )
    with ExitStack() as undo:
        undo.callback(commands.down, directory)
        lab = Lab(directory)
        join_customers(lab, POOLS)
        for netns, address in _pings(lab):
            _keep_pinging(lab, netns, address)
        Deadline(shell.TIMEOUT_S).wait(
            lambda: lab.wgmap("status", check=False).startswith("healthy"),
            lambda: f"a healthy cluster\n{lab.wgmap('status', check=False)}",
        )
        link = console.start_ui(lab)
        interruption.check()
        undo.pop_all()
    return WELCOME.format(link=link)


def join_customers(lab: Lab, pools: Mapping[str, str]) -> None:
    """Add tenants with these address pools, and enrol the hosts in CUSTOMERS. Raises LabError."""
    for tenant, pool in pools.items():
        lab.wgmap("tenant", "add", tenant, f"--pool={pool}", f"--description={COMPANIES[tenant]}")
    for host, (tenant, name, tags) in zip(lab.file.hosts, CUSTOMERS, strict=False):
        interruption.check()
        options = f"--tenant={tenant}", *(f"--tag={tag}" for tag in tags)
        lab.join(host, lab.wgmap("invite", name, *options))


def _pings(lab: Lab) -> Iterable[tuple[str, str]]:
    """Yield the namespace and the destination of each flow: one for the phone and each tenant."""
    for source in ("a2", "d1"):
        yield lab.netns(source), str(lab.agent("a1").eids[0])
    for source in ("h2", "h4"):
        yield lab.netns(source), FIRST_ADDRESS


def _keep_pinging(lab: Lab, netns: str, address: str) -> None:
    """Wait for a first reply, and then ping once a second until the lab ends."""
    Deadline(shell.TIMEOUT_S).wait(
        lambda: first_reply_ms(netns, address) is not None, lambda: f"{netns} reaches {address}"
    )
    shell.Daemon(shell.inside(netns, ["ping", "-q", address]), lab.paths.log("ping"))
