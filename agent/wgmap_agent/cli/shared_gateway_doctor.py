"""``wgmap-agent doctor`` on a machine of a shared gateway."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from math import ceil
from pathlib import Path

from wgmap.cli import napi_check
from wgmap.cli.checks import Finding, failed, passed, warned
from wgmap.config import load
from wgmap.errors import WgmapError
from wgmap.net.errors import named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, Netlink
from wgmap.net.nftables import closed_chains
from wgmap.protocol.shared_gateways import LINK_PREFIX, SLOTS
from wgmap.wg import napi
from wgmap_agent.config import ControlSection, DataSection, GatewaySection
from wgmap_agent.host import reach
from wgmap_agent.shared_gateway.firewall import unanswered
from wgmap_agent.shared_gateway.placement import Worker, choose_worker_size
from wgmap_agent.shared_gateway.supervisor import capacity, status
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig
from wgmap_agent.shared_gateway.supervisor.core import PROBING_THREADS
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff, Handoffs
from wgmap_agent.shared_gateway.supervisor.slots import Slots

HEADROOM = 1.25  # times the present tenants, for which the machine should suffice
# The names of the WireGuard interfaces in each tenant's namespace.
_INTERFACES = ControlSection().interface, DataSection().interface, GatewaySection().interface


def check(path: Path) -> list[Finding]:
    """Run all checks for the supervisor's configuration file ``path``. Raises WgmapError."""
    config = load(path, SharedGatewayConfig)
    return [
        *check_reachability(config),
        _check_exit(),
        *_check_supervisor(config.directory),
        *_check_handoffs(config),
        *napi_check.check(_INTERFACES, "wgmap-agent"),
        _check_capacity(config),
    ]


def check_reachability(config: SharedGatewayConfig) -> list[Finding]:
    """Check the forward chain and the client networks, which can block customers' packets."""
    return [_check_firewall(), _check_clients(config)]


def _check_firewall() -> Finding:
    """Warn if a forward chain drops by default and has no rule for the tenants' interfaces.

    This is not a failure, because other rules may admit the tenants by address.
    """
    with named_errors("netlink"), closing(Netlink(NETLINK_NETFILTER)) as connection:
        chain = closed_chains.find(connection, LINK_PREFIX)
    if chain is None:
        return passed("firewall", f"no forward chain is closed to {LINK_PREFIX}*")
    detail = f"the chain {chain} denies by default, and has no rule for {LINK_PREFIX}*"
    advice = (
        f"`ufw route allow in on {LINK_PREFIX}+ && ufw route allow out on {LINK_PREFIX}+`,"
        " and admit VRRP; see the guide docs/deploy/firewalls.md"
    )
    return warned("firewall", detail, advice)


def _check_exit() -> Finding:
    """Check that the machine has the IPv4 default route that the tenants' exits need.

    A tenant's agent cannot check this, because it sees only the routes of its own namespace.
    """
    if any(route.prefix.version == 4 for route in reach.routes_to_internet()):
        return passed("exit", "tenants with --gateway-exit reach the Internet by IPv4, never IPv6")
    detail = "this machine has no IPv4 route to the Internet, so its tenants' exits forward nothing"
    return warned("exit", detail, "if a tenant has --gateway-exit, add a default route")


def _check_clients(config: SharedGatewayConfig) -> Finding:
    if clients := unanswered.read(config.client_networks):
        return warned("clients", unanswered.describe(clients), unanswered.FIX)
    networks = ", ".join(["the Internet", *map(str, config.client_networks)])
    others = (
        "other private or directly connected networks need enable-shared-gateway --client-network"
    )
    return passed("clients", f"answered in {networks}; {others}")


def _check_supervisor(directory: Path) -> Iterator[Finding]:
    advice = f"journalctl -u {status.UNIT}"
    try:
        machine = status.read(directory)
    except WgmapError as error:
        yield failed("supervisor", str(error), advice)
        return
    for problem in machine.problems:
        yield failed("supervisor", problem, advice)
    served = sum(not tenant.problem for tenant in machine.tenants)
    detail = f"{served} of {len(machine.tenants)} are served"
    if served == len(machine.tenants):
        yield passed("tenants", detail)
    else:
        yield warned("tenants", detail, "wgmap-agent tenants says why")


def _check_handoffs(config: SharedGatewayConfig) -> list[Finding]:
    """Check each entry of the file, and ask the router of each valid one for its addresses."""
    handoffs = Handoffs(config.handoff)
    slots: dict[str, int] = {}
    with suppress(WgmapError):  # Another check reports that no supervisor runs.
        slots = {tenant.name: tenant.slot for tenant in status.read(config.directory).tenants}

    def check_router(name: str) -> Finding:
        return _check_router(Slots(config), name, slots.get(name), handoffs.valid[name])

    with ThreadPoolExecutor(PROBING_THREADS) as threads:
        routers = list(threads.map(check_router, handoffs.valid))
    advice = f"correct tenants.toml, and run systemctl restart {status.UNIT}"
    errors = handoffs.errors.items()
    return [*(failed("hand-off", f"{name}: {why}", advice) for name, why in errors), *routers]


def _check_router(slots: Slots, name: str, slot: int | None, handoff: Handoff) -> Finding:
    if slot is None:
        advice = f"unless it is suspended or renamed, run wgmap gateway place --tenant {name}"
        return warned("hand-off", f"{name}: this machine has no tenant of that name", advice)
    if slots.version(slot).handoff != handoff.digest or not slots.is_attached(slot):
        advice = f"see wgmap-agent tenants; after a change, run systemctl restart {status.UNIT}"
        return failed("hand-off", f"{name}: its link is not set up as tenants.toml says", advice)
    if silence := slots.probe(slot, handoff):
        advice = f"check the carrier of {handoff.interface}, its VLAN, and the router's addresses"
        return failed("hand-off", f"{name}: {silence}", advice)
    hops = " and ".join(map(str, handoff.next_hops))
    return passed("hand-off", f"{name}: the router answers at {hops}")


def _check_capacity(config: SharedGatewayConfig) -> Finding:
    """Warn if memory or a kernel's limit will soon be short, or say what a full pair needs."""
    rows: list[status.TenantRow] = []
    with suppress(WgmapError):  # Another check reports that no supervisor runs.
        rows += status.read(config.directory).tenants
    threads = ceil(napi.count_threads(_INTERFACES) / max(1, len(rows)))
    workers = {Worker.parse(row.worker) for row in rows if row.worker}
    size = choose_worker_size(config.tenants_per_worker, workers)
    alone = sum(len(worker.slots) == 1 for worker in workers)

    def describe_shortages(tenants: int) -> str:
        # The signed tenants are taken to stay as many, and the others to fill their workers.
        count = min(tenants, alone + ceil(tenants / size))
        shortages = capacity.find_shortages(tenants, count, size, threads)
        return ", ".join(map(_describe_shortage, shortages))

    soon = min(SLOTS, max(1, ceil(HEADROOM * len(rows))))
    if lacking := describe_shortages(soon):
        advice = "add memory, or set these sysctls in /etc/sysctl.d; or lower --max-tenants"
        return warned("capacity", f"{soon} tenants would need {lacking}", advice)
    if lacking := describe_shortages(SLOTS):
        return passed("capacity", f"enough for now; {SLOTS} tenants would need {lacking}")
    return passed("capacity", f"memory and the kernel's limits suffice for {SLOTS} idle tenants")


def _describe_shortage(shortage: capacity.Shortage) -> str:
    name, available, needed = shortage
    if name == capacity.MEMORY:
        return f"{needed / 1000:.1f} GB of memory (it has {available / 1000:.1f})"
    return f"{name} = {needed} (it is {available})"
