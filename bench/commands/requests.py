"""Each command and each route that reads, beside a small and a large tenant.

The commands run in this process, so the client's time lacks its start. Each round leaves the
cluster as it was. The server's time includes what it spends idling meanwhile.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import mean

from bench.commands.server import (
    OVERLAY,
    Cost,
    Server,
    run_process,
    serving,
    wgmap,
    write_hosts,
)
from bench.runner import Run
from bench.samples import Sample, Target
from wgmap.wg.keys import PrivateKey

SIZES = (100, 50_000)
SETTLE_S = 5.0  # for the snapshot that follows an import
RULES = 10
# {n} is the round's number, and {key1} to {key3} are new keys. "big" has the many peers.
COMMANDS = (
    "status",
    "server list",
    "confirm-upgrade",
    "server invite ms{n}0",
    "tenant set big --description d{n}",
    "tenant show big",
    "tenant list",
    "tenant add t{n}",
    "tenant suspend t{n}",
    "tenant resume t{n}",
    "gateway add g{n} --address 192.0.2.100 --key {key1}",
    "gateway set g{n} --max-tenants 9",
    "gateway place g{n} --tenant t{n}",
    "gateway show g{n}",
    "gateway list",
    "gateway end-handoff t{n}",
    "tenant delete t{n} --yes",
    "tenant erase t{n} --yes",
    "gateway delete g{n}",
    "peer add p{n} --tenant big --prefix 10.79.0.1/32 --control-key {key2}",
    "peer set p{n} --tenant big --tag team1 --yes",
    "peer show p{n} --tenant big",
    "peer list --tenant big --limit 100",
    "peer suspend p{n} --tenant big",
    "peer resume p{n} --tenant big",
    "peer revoke p{n} --tenant big --yes",
    "peer delete p{n} --tenant big --yes",
    "group add lan{n} --tenant big --prefix 10.79.1.0/24",
    "group set lan{n} --tenant big --description d",
    "group show lan{n} --tenant big",
    "group list --tenant big",
    "group delete lan{n} --tenant big --yes",
    "device add d{n} --tenant big --owner o{n}",
    "device unlock d{n} --tenant big --address 192.0.2.1",
    "device lock d{n} --tenant big",
    "device show d{n} --tenant big",
    "device rekey d{n} --tenant big --key {key3} --yes",
    "device list --tenant big",
    "invite h{n} --tenant big",
    "invitation list --tenant big",
    "invitation withdraw --person nobody",
    "token create crm{n} --role read",
    "token list",
    "token resume",
    "token revoke crm{n}",
    "policy diff policy.toml --tenant big",
    "policy apply policy.toml --tenant big --yes",
    "policy show --tenant big",
    "policy why host-1 host-2:22 --tenant big",
    "policy remove --tenant big --yes",
    "mapping list --tenant big",
    "mapping show 10.64.0.2 --tenant big",
    "resolve 10.64.0.2 --tenant big",
    "trace host-1 --tenant big",
    "usage --month {month}",
    "audit --limit 100",
    "events",
    "backup backup{n}",
)
# No host has registered, so these end with the exit code 1.
_FIND_NOTHING = ("mapping show", "resolve", "trace")
# The commands that other cases time, that need several servers, or that ask no server.
ELSEWHERE = {
    *("peer import", "trust init", "trust renew", "restore", "server remove"),
    *("server transfer-leader", "doctor", "ui", "login", "logout", "policy check"),
    *("completion", "manual"),
}
# The routes that no command asks for.
ROUTES = (
    "/v1/audit/search?search=nothing",
    "/v1/contacts",
    "/v1/counters",
    "/v1/digest",
    "/v1/fleet?tenant=big",
    "/v1/history",
    "/v1/openapi.json",
    "/v1/revocations",
    "/v1/usage/devices?tenant=big",
    "/v1/usage/months?tenant=big",
    "/v1/whoami",
)
LIST = "peer list --json"
_SMALL, _LARGE = (f"{size:,} peers" for size in SIZES)
TARGETS = (
    Target(f"requests/tenant set/{_LARGE}", f"requests/tenant set/{_SMALL}", "server", 1.5),
    Target(f"requests/policy why/{_SMALL}", f"requests/peer show/{_SMALL}", "server", 10),
    Target(f"requests/{LIST}/{_LARGE}", f"requests/{LIST}/{_SMALL}", "memory", 2),
)


def name_of(command: str) -> str:
    """Return a command line's command, such as ``peer add``."""
    words = command.split()
    is_group = words[0] in {each.split()[0] for each in COMMANDS if each != command}
    return " ".join(words[: 1 + is_group])


def measure(run: Run) -> Iterator[Sample]:
    """Yield the mean CPU times of each command and route, and the memory of the longest list."""
    for size in run.size(SIZES, short=(10,)):
        with serving(run) as server:
            _fill(size)
            time.sleep(run.size(SETTLE_S, short=0))
            costs = defaultdict[str, list[Cost]](list)
            for number in range(1 + run.size(10, short=1)):
                for name, work in _round(server, number):
                    costs[name].append(server.cost(work))
            for name, (_, *warm) in costs.items():
                for metric, values in zip(Cost._fields, zip(*warm, strict=True), strict=True):
                    yield Sample(f"{name}/{size:,} peers", metric, mean(values), "ms")
            yield Sample(f"{LIST}/{size:,} peers", "memory", run_process(LIST).memory_mb, "MB")


def _fill(size: int) -> None:
    wgmap(f"tenant add big --overlay {OVERLAY} --max-peers {size + 1000}")
    write_hosts(Path("hosts"), "big", size)
    wgmap("peer import hosts")
    hub = f"--address 192.0.2.9 --gateway-key {PrivateKey.generate().public}"
    wgmap(f"group add vpn --tenant big --prefix 10.79.2.0/24 {hub}")
    rule = 'rules.r{0} = {{ from = ["team{0}"], to = ["team2"], ports = ["tcp/22"] }}\n'
    Path("policy.toml").write_text("".join(map(rule.format, range(RULES))))


def _round(server: Server, number: int) -> Iterator[tuple[str, Callable[[], object]]]:
    keys = {f"key{each}": PrivateKey.generate().public for each in (1, 2, 3)}
    month = f"{datetime.now(UTC):%Y-%m}"
    for command in COMMANDS:
        line = command.format(n=number, month=month, **keys)
        yield name_of(command), partial(wgmap, line, may_fail=command.startswith(_FIND_NOTHING))
    for route in ROUTES:
        name = route.partition("?")[0].removeprefix("/v1/").replace("/", " ")
        yield f"GET {name}", partial(server.client.get, route)
