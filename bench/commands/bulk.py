"""The commands that change thousands of peers: an import of customers, and a renewal."""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

from bench.commands.server import key, run_process, serving, wgmap
from bench.runner import Run
from bench.samples import Sample, Target
from wgmap.wg.keys import PrivateKey

CUSTOMERS = (1000, 10_000)
GATEWAY_TENANTS = 2500
LISTS = "tenant list --json", "usage --json", "group list --json"
RENEWED = 1000
_SMALL, _LARGE = (f"{size:,} customers" for size in CUSTOMERS)
TARGETS = (
    Target(f"imports/import/{_LARGE}", f"imports/import/{_SMALL}", "CPU for each", 1.5),
    *(
        Target(f"imports/{name}/{_LARGE}", f"imports/{name}/{_SMALL}", "memory", 2)
        for name in LISTS
    ),
    Target("renewal/trust renew", "renewal/import", "CPU for each", 5),
)


def measure_imports(run: Run) -> Iterator[Sample]:
    """Import customers that have a phone each, and list them."""
    for size in run.size(CUSTOMERS, short=(10,)):
        with serving(run) as server:
            for number in range(1 + size // GATEWAY_TENANTS):
                own = f"--address 192.0.2.{100 + number} --key {PrivateKey.generate().public}"
                wgmap(f"gateway add edge{number} {own} --max-tenants {GATEWAY_TENANTS}")
            lines = (f"{10_000 + number};Company {number};phone\n" for number in range(size))
            Path("list.csv").write_text("".join(("Customer;Company;Device\n", *lines)))
            for name in "import", "import again":
                cost = server.cost(partial(wgmap, "peer import list.csv"))
                yield Sample(f"{name}/{size:,} customers", "CPU for each", sum(cost) / size, "ms")
            for name in LISTS:
                memory_mb = run_process(name).memory_mb
                yield Sample(f"{name}/{size:,} customers", "memory", memory_mb, "MB")


def measure_renewal(run: Run) -> Iterator[Sample]:
    """Import devices into a tenant as JSON lines, and renew as many of a signed tenant."""
    size = run.size(RENEWED, short=10)
    with serving(run) as server:

        def add_group(tenant: str) -> None:
            hub = f"--address 192.0.2.9 --gateway-key {PrivateKey.generate().public}"
            wgmap(f"group add vpn --tenant {tenant} --prefix 10.66.128.0/18 {hub}")

        for tenant in "plain", "signed":
            wgmap(f"tenant add {tenant} --max-peers {2 * size}")
        add_group("plain")
        line = '{{"name": "d{}", "tenant": "plain", "group": "vpn", "device_key": "{}"}}\n'
        Path("devices").write_text("".join(line.format(n, key(n)) for n in range(size)))
        cost = server.cost(partial(wgmap, "peer import devices"))
        yield Sample("import", "CPU for each", sum(cost) / size, "ms")
        with patch.dict(os.environ, WGMAP_TRUST="trust"):
            wgmap("trust init --tenant signed")
            add_group("signed")
            for number in range(size):
                wgmap(f"device add d{number} --tenant signed")
            cost = server.cost(partial(wgmap, "trust renew"))
            yield Sample("trust renew", "CPU for each", sum(cost) / size, "ms")
