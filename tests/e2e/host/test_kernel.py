"""The agent reads and repairs its routes, addresses, rules and sets, and leaves others' alone."""

import errno
import ipaddress
import json
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest
import pytest_asyncio
from pyroute2.netlink.exceptions import NetlinkError

from support.netns import Namespace, Netbed, netbed
from support.overlay import up_prefixes
from support.waiting import eventually
from wgmap.addresses import IPNetwork
from wgmap.net.errors import NetworkError
from wgmap.net.nftables.text_rules import OTHER_RULES
from wgmap.net.routes import MAIN_TABLE, PROTOCOL, Rule, RuleAction
from wgmap_agent.core import reconcile
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import Timers
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Interface, Kind, RouteEntry, State, StateChange
from wgmap_agent.host.firewall import chains
from wgmap_agent.host.firewall.table import HOST_SETS, Table
from wgmap_agent.host.kernel import Changed, Kernel, open_kernel

pytestmark = pytest.mark.netns

TUN = Interface.TUN
DATA = Interface.DATA
TABLE = 4342
EID4 = ipaddress.ip_network("10.66.1.1/32")
EID6 = ipaddress.ip_network("fd66::1/128")
PEER4 = ipaddress.ip_network("10.66.2.1/32")
PEER6 = ipaddress.ip_network("fd66::2/128")
OVERLAY4 = ipaddress.ip_network("10.66.0.0/16")
OVERLAY6 = ipaddress.ip_network("fd66::/64")
NARROW_MTU = 1290
RULES = (
    Rule(family=4, priority=10, table=MAIN_TABLE, destination=EID4, suppress_prefixlen=31),
    Rule(family=4, priority=11, action=RuleAction.GOTO, goto=13, fwmark=4342, fwmask=0xFF),
    Rule(family=6, priority=11, action=RuleAction.GOTO, goto=13, destination=EID6),
    Rule(family=6, priority=11, table=MAIN_TABLE, input_interface="lo", udp_source_port=51820),
    Rule(family=4, priority=12, table=TABLE),
    Rule(family=6, priority=12, table=TABLE),
    Rule(family=4, priority=13, action=RuleAction.NOP),
)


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


@pytest_asyncio.fixture
async def kernel(bed: Netbed, host: Namespace) -> AsyncIterator[Kernel]:
    with host.entered():
        async with open_kernel({kind: bed.name(kind[0]) for kind in Interface}, TABLE) as kernel:
            yield kernel


def desired() -> State:
    state: State = {(Kind.LINK, interface): 1400 for interface in (TUN, DATA)}
    state |= {(Kind.REDIRECT, interface): True for interface in Interface}
    state |= {(Kind.ADDRESS, (DATA, eid)): True for eid in (EID4, EID6)}
    state |= {(Kind.RULE, rule): True for rule in RULES}
    for overlay, peer, eid in ((OVERLAY4, PEER4, EID4), (OVERLAY6, PEER6, EID6)):
        state[Kind.ROUTE, overlay] = RouteEntry(DATA, eid.network_address)
        state[Kind.ROUTE, peer] = RouteEntry(DATA, eid.network_address, NARROW_MTU)
    return state


def difference(actual: State, state: State) -> list[StateChange]:
    known = reconcile.Reconciler(Timers(), Problems())
    known.start(actual, {})
    return known.changes(0.0, state, ())


async def repair(kernel: Kernel, state: State) -> int:
    """Apply the differences from the desired state, and return their number."""
    changes = difference(await kernel.read(), state)
    for change in changes:
        await kernel.apply(change)
    assert await kernel.read() == state
    return len(changes)


async def test_the_desired_kernel_state_is_created_and_read_back(
    kernel: Kernel, host: Namespace
) -> None:
    assert await repair(kernel, desired()) == len(desired())
    assert await repair(kernel, desired()) == 0
    assert "src 10.66.1.1" in host.ip("route", "get", "10.66.2.1")
    [tun] = json.loads(host.ip("-json", "link", "show", kernel.names[TUN]))
    assert tun["txqlen"] >= Settings().max_lookups, "it holds a burst of first packets"


@pytest.mark.parametrize(
    "fault",
    [
        f"ip route flush table {TABLE}; ip -6 route flush table {TABLE}",
        "ip addr del 10.66.1.1/32 dev {d}",
        "ip link set {t} down",
        "ip link set {d} down; ip link set {d} up",
        "ip link set {d} mtu 1300",
        "ip rule flush; ip rule add table main pref 32766; ip -6 rule flush",
        "sysctl -w net.ipv6.conf.all.disable_ipv6=1",
        "tc qdisc del dev {d} clsact",
        "tc filter del dev {t} ingress",
    ],
)
async def test_changes_by_other_programs_are_detected_and_repaired(
    kernel: Kernel, host: Namespace, bed: Netbed, fault: str
) -> None:
    await repair(kernel, desired())
    kernel.changed()
    host.run("sh", "-c", fault.format(t=bed.name("t"), d=bed.name("d")))
    await eventually(lambda: kernel.changed() is Changed.STATE, "an event")
    assert await repair(kernel, desired()) > 0


async def test_a_recreated_interface_counts_as_gone(kernel: Kernel, host: Namespace) -> None:
    """Sockets stay bound to the old interface, even if the new interface has the same name."""
    await kernel.read()
    host.ip("link", "del", kernel.names[TUN])
    host.ip("link", "add", kernel.names[TUN], "type", "bridge")
    with pytest.raises(NetworkError) as caught:
        await kernel.read()
    assert caught.value.errno == errno.ENODEV


async def test_a_missing_kernel_module_is_named(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any) -> None:
        raise NetlinkError(errno.ENOENT)  # the kernel's answer to an unknown classifier or action

    monkeypatch.setattr(kernel.network, "_request", refuse)
    with pytest.raises(NetworkError, match="kernel modules cls_bpf and act_mirred"):
        await kernel.apply(StateChange(Kind.REDIRECT, DATA, None, True))


@pytest.mark.parametrize("peer", [PEER4, PEER6], ids=["ipv4", "ipv6"])
async def test_a_route_with_a_small_mtu_limits_connected_sockets_and_forwarded_packets(
    kernel: Kernel, host: Namespace, bed: Netbed, peer: IPNetwork
) -> None:
    guest = bed.namespace("g")
    bed.veth(host, guest, ["10.77.1.1/24", "fd88::1/64"], ["10.77.1.2/24", "fd88::2/64"])
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    guest.ip("route", "add", "default", "via", "10.77.1.1" if peer.version == 4 else "fd88::1")
    wide = {entry: value for entry, value in desired().items() if entry != (Kind.ROUTE, peer)}
    await repair(kernel, wide)
    target = str(peer.network_address)
    family = socket.AF_INET if peer.version == 4 else socket.AF_INET6
    option = (socket.IPPROTO_IP, 14) if peer.version == 4 else (socket.IPPROTO_IPV6, 24)  # *_MTU
    with socket.socket(family, socket.SOCK_DGRAM) as connected:
        connected.connect((target, 9))
        assert connected.getsockopt(*option) == 1400
        await repair(kernel, desired())
        connected.send(b"x")  # Like a TCP segment, this revalidates the socket's route.
        assert connected.getsockopt(*option) == NARROW_MTU
    answer = guest.run("ping", "-nc1", "-W30", "-Mdo", "-s1300", target, check=False)
    assert f"mtu={NARROW_MTU}" in answer.replace(" = ", "=")


@pytest.mark.guarantee
async def test_stale_kernel_entries_are_removed_and_foreign_entries_stay(
    kernel: Kernel, host: Namespace, bed: Netbed
) -> None:
    await repair(kernel, desired())
    data = bed.name("d")
    own = f"proto {PROTOCOL}"
    host.ip(*f"route add 10.66.3.1/32 dev {data} {own} table 99".split())
    host.ip(*f"route add 10.66.3.1/32 dev {data} {own} table {TABLE} metric 5".split())
    host.ip(*f"addr add 10.66.1.9/24 dev {data}".split())
    host.ip(*f"rule add table 99 pref 9 protocol {PROTOCOL}".split())
    assert await repair(kernel, desired()) == 4
    foreign = f"10.66.4.1/32 dev {data}", "10.66.2.1/32 dev lo", "10.66.0.0/16 dev lo"
    for route in foreign:
        host.ip("route", "add", *route.split())
    host.ip("rule", "add", "table", "99", "pref", "9")
    host.ip(*f"rule add iif server0 blackhole pref 8 protocol {PROTOCOL}".split())
    assert await repair(kernel, desired()) == 0
    del (state := desired())[Kind.ROUTE, PEER4], state[Kind.ROUTE, OVERLAY4]
    assert await repair(kernel, state) == 2
    routes = host.ip("route", "show")
    assert all(route.replace("/32", "") in routes for route in foreign)
    await kernel.remove_rules()
    priorities = [line.partition(":")[0] for line in host.ip("rule").splitlines()]
    assert priorities == ["0", "8", "9", "32766", "32767"]


async def test_our_own_changes_are_not_reported(kernel: Kernel, host: Namespace) -> None:
    def theirs() -> Changed:
        host.ip("route", "replace", "198.51.100.0/24", "dev", "lo")
        return kernel.changed()

    await repair(kernel, desired())
    routes = [change for change in difference(desired(), {}) if change.kind is Kind.ROUTE]
    # On a busy machine the links themselves report changes for a while.
    for _ in range(1000):
        for change in routes:
            await kernel.apply(change)
            await kernel.apply(StateChange(*change[:2], None, change.old))
        kernel.firewall.update_elements([StateChange(Kind.UP, PEER4, None, True)])
        if kernel.changed() is Changed.NOTHING:
            break
    else:
        pytest.fail("our own changes are reported")
    await eventually(lambda: theirs() is Changed.FOREIGN_ROUTES, "somebody else's route")
    host.run("nft", "flush", "set", "inet", kernel.firewall.name, "up4_32")
    await eventually(lambda: kernel.changed() is Changed.STATE, "somebody else's element")


def test_nftables_set_elements_survive_a_rewrite_of_the_rules(bed: Netbed) -> None:
    """There are more elements than fit into one transaction, and a set for each length."""
    hosts = [ipaddress.ip_network((int(PEER6.network_address) + n, 128)) for n in range(2500)]
    prefixes = {*hosts, PEER4, *(PEER4.supernet(new_prefix=length) for length in range(1, 32))}
    expected = {(Kind.UP, prefix): True for prefix in prefixes}
    namespace = bed.namespace("nft")
    with namespace.entered(), closing(Table("tun+", "data")) as table:
        assert (table.read_rules(), table.read_elements()) == (None, {})
        assert table.update_elements([StateChange(*entry, None, True) for entry in expected])
        for sources in ([OVERLAY4], [OVERLAY4, PEER4, OVERLAY6]):
            rules = chains.overlay_chains("data+", table.prefix_sets, sources)
            table.write_rules(rules)
            assert (table.read_rules(), table.read_elements()) == (rules, expected)
        assert up_prefixes(namespace) == prefixes

        for _ in range(2):
            assert not table.update_elements(
                [StateChange(*entry, True, None) for entry in expected]
            )
            assert table.read_elements() == {}
        namespace.run("nft", f"add rule inet {table.name} overlay accept")
        assert table.read_rules() == OTHER_RULES
        namespace.run("nft", "flush ruleset")
        namespace.run("nft", f"table inet {table.name} {{ set up4_32 {{ type mark; }}; }}")
        rules = chains.overlay_chains("data", HOST_SETS, [])
        table.write_rules(rules)
        assert table.read_rules() == rules
        table.write_rules(None)
        assert namespace.run("nft", "list", "tables") == ""


@pytest.mark.guarantee
def test_a_foreign_change_right_after_a_write_is_not_taken_for_our_own(
    bed: Netbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespace = bed.namespace("nft")
    rules = chains.overlay_chains("data", HOST_SETS, [])
    with namespace.entered(), closing(Table("tun", "data")) as table:
        foreign_changes = [f"add rule inet {table.name} overlay ip daddr 192.0.2.99 accept"]
        run_nft = table._run_nft

        def run_and_interfere(script: str) -> None:
            run_nft(script)
            if foreign_changes:
                namespace.run("nft", foreign_changes.pop())

        monkeypatch.setattr(table, "_run_nft", run_and_interfere)
        table.write_rules(rules)
        assert not foreign_changes
        assert table.read_rules() == rules
        assert "192.0.2.99" not in namespace.run("nft", "list ruleset")
