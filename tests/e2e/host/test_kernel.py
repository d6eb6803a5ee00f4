"""The agent reads and repairs its routes, addresses and rules, and leaves others' alone."""

import ipaddress
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from support.netns import Namespace, Netbed, netbed
from support.waiting import wait_until
from wgmap.net.routes import MAIN_TABLE, Rule
from wgmap.net.rtnetlink import PROTOCOL
from wgmap_agent.core import reconcile
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import Schedule
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Interface, Kind, RouteEntry, State, StateChange
from wgmap_agent.host import firewall
from wgmap_agent.host.kernel import DUMMY, Changed, Kernel

pytestmark = pytest.mark.netns

TUN = Interface.TUN
DATA = Interface.DATA
EID4 = ipaddress.ip_network("10.66.1.1/32")
EID6 = ipaddress.ip_network("fd66::1/128")
PEER4 = ipaddress.ip_network("10.66.2.1/32")
PEER6 = ipaddress.ip_network("fd66::2/128")
OVERLAY4 = ipaddress.ip_network("10.66.0.0/16")
OVERLAY6 = ipaddress.ip_network("fd66::/64")


@pytest.fixture
def bed() -> Iterator[Netbed]:
    with netbed("wh") as bed:
        yield bed


@pytest.fixture
def host(bed: Netbed) -> Namespace:
    namespace = bed.namespace("n")
    for kind in Interface:
        namespace.ip("link", "add", bed.name(kind[0]), "type", "bridge")
    return namespace


@pytest.fixture
def kernel(bed: Netbed, host: Namespace) -> Iterator[Kernel]:
    with host.entered():
        kernel = Kernel({kind: bed.name(kind[0]) for kind in Interface}, MAIN_TABLE)
        yield kernel
        kernel.close()


def desired() -> State:
    state: State = {(Kind.LINK, interface): 1400 for interface in (TUN, DATA)}
    state |= {
        (Kind.ADDRESS, (interface, eid)): True for interface in (TUN, DATA) for eid in (EID4, EID6)
    }
    state[Kind.ADDRESS, (DATA, DUMMY)] = True
    state[Kind.RULE, Rule(family=4, priority=4342, table=MAIN_TABLE, fwmark=7)] = True
    state[Kind.RULE, Rule(family=6, priority=4342, table=254, udp_source_port=51820)] = True
    state[Kind.RULE, Rule(family=4, priority=4342, table=254, destination=OVERLAY4)] = True
    for overlay, peer, eid in ((OVERLAY4, PEER4, EID4), (OVERLAY6, PEER6, EID6)):
        state[Kind.ROUTE, overlay] = RouteEntry(TUN, eid.network_address)
        state[Kind.ROUTE, peer] = RouteEntry(DATA, eid.network_address, 1290)
    return state


def difference(actual: State, state: State) -> list[StateChange]:
    known = reconcile.Reconciler(Schedule(), Problems())
    known.start(actual, {})
    return known.changes(0.0, state, ())


def repair(kernel: Kernel, state: State) -> int:
    """Apply the differences from the desired state, and return their number."""
    changes = difference(kernel.read(), state)
    for change in changes:
        kernel.apply(change)
    assert kernel.read() == state
    return len(changes)


def test_everything_is_made_and_read_back(kernel: Kernel, host: Namespace) -> None:
    host.run("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1")
    assert repair(kernel, desired()) == len(desired())
    assert repair(kernel, desired()) == 0
    assert "src 10.66.1.1" in host.ip("route", "get", "10.66.2.1")


@pytest.mark.parametrize(
    "fault",
    [
        f"ip route flush proto {PROTOCOL}; ip -6 route flush proto {PROTOCOL}",
        "ip addr del 10.66.1.1/32 dev {t}",
        "ip addr flush dev {d}; ip addr flush dev {t}",
        "ip link set {t} down",
        "ip link set {d} down; ip link set {d} up",
        "ip link set {d} mtu 1300",
        "ip rule flush; ip rule add table main pref 32766; ip -6 rule flush",
        "sysctl -w net.ipv6.conf.all.disable_ipv6=1",
        "sysctl -w net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.{d}.rp_filter=1",
    ],
)
def test_what_others_do_is_noticed_and_repaired(
    kernel: Kernel, host: Namespace, bed: Netbed, fault: str
) -> None:
    repair(kernel, desired())
    kernel.changed()
    host.run("sh", "-c", fault.format(t=bed.name("t"), d=bed.name("d")))
    wait_until(lambda: kernel.changed() is Changed.STATE, "an event")
    assert repair(kernel, desired()) > 0


@pytest.mark.timeout(60)
def test_the_tun_holds_a_burst_of_first_packets(kernel: Kernel, host: Namespace) -> None:
    repair(kernel, desired())
    [link] = json.loads(host.run("ip", "-json", "link", "show", kernel.names[Interface.TUN]))
    assert link["txqlen"] >= Settings().max_lookups


def test_routes_change_while_the_state_is_read(kernel: Kernel, host: Namespace) -> None:
    """A comparison reads in a thread. Neither thread may consume the other's netlink replies."""
    repair(kernel, desired())
    entry = (Kind.ROUTE, PEER4)
    stop = threading.Event()
    route = desired()[entry]

    def read() -> int:
        with host.entered():
            count = 0
            while not stop.is_set():
                assert len(kernel.read()) >= len(desired()) - 1
                count += 1
        return count

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        try:
            for _ in range(1000):
                kernel.apply(StateChange(*entry, route, None))
                kernel.apply(StateChange(*entry, None, route))
        finally:
            stop.set()
        assert reading.result() > 0
    assert kernel.read() == desired()


def test_what_is_left_over_goes_and_what_is_not_ours_stays(
    kernel: Kernel, host: Namespace, bed: Netbed
) -> None:
    repair(kernel, desired())
    data = bed.name("d")
    own = f"proto {PROTOCOL}"
    host.ip(*f"route add 10.66.3.1/32 dev {data} {own} table 99".split())
    host.ip(*f"route add 10.66.3.1/32 dev {data} {own}".split())
    host.ip(*f"addr add 10.66.1.9/24 dev {data}".split())
    host.ip(*f"rule add table 99 pref 9 protocol {PROTOCOL}".split())
    assert repair(kernel, desired()) == 4
    foreign = f"10.66.4.1/32 dev {data}", "10.66.2.1/32 dev lo", "10.66.0.0/16 dev lo"
    for route in foreign:
        host.ip("route", "add", *route.split())
    host.ip("rule", "add", "table", "99", "pref", "9")
    assert repair(kernel, desired()) == 0
    del (state := desired())[Kind.ROUTE, PEER4], state[Kind.ROUTE, OVERLAY4]
    assert repair(kernel, state) == 2
    routes = host.ip("route", "show")
    assert all(route.replace("/32", "") in routes for route in foreign)
    assert "lookup 99" in host.ip("rule")


def test_our_own_changes_are_not_reported(kernel: Kernel, host: Namespace) -> None:
    routes = [change for change in difference(desired(), {}) if change.kind is Kind.ROUTE]

    def ours() -> Changed:
        for change in routes:
            kernel.apply(change)
            kernel.apply(StateChange(*change[:2], None, change.old))
        return kernel.changed()

    def theirs() -> Changed:
        host.ip("route", "replace", "198.51.100.0/24", "dev", "lo")
        return kernel.changed()

    repair(kernel, desired())
    # On a busy machine the links themselves report changes for a while.
    wait_until(lambda: ours() is Changed.NOTHING, "silence about our own routes")
    wait_until(lambda: theirs() is Changed.FOREIGN_ROUTES, "somebody else's route")
    host.ip("addr", "add", "198.51.100.1/32", "dev", "lo")
    wait_until(lambda: kernel.changed() is Changed.STATE, "somebody else's address")


def test_nat_rules_for_the_most_prefixes_and_odd_names_are_read_back(bed: Netbed) -> None:
    own = [EID4, *(ipaddress.ip_network(f"10.77.{number}.0/25") for number in range(63))]
    bridges = ["docker0", 'br"', "br*", "br\udcff"]
    rules = firewall.container_chain(bridges, ["tun+", "data"], [EID4.network_address], own)
    with bed.namespace("nat").entered():
        table = firewall.Table("tun+")
        with closing(table.events[0]):
            table.write(rules)
            assert table.read() == rules
            table.write(None)
            assert table.read() is None
    assert '\niifname { "docker0" } ' in rules
