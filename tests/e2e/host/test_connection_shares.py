"""Per-sender conntrack quotas in a real kernel. Each UDP packet here opens a connection."""

import itertools
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_network
from pathlib import Path

import pytest

from support.frozen_rates import freeze_rates
from support.netns import Netbed, netbed
from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.net.nftables import meters
from wgmap.net.rawport import build_packet
from wgmap.net.udp import FAMILIES
from wgmap_agent.core.types import Kind, StateChange
from wgmap_agent.host.firewall import connections
from wgmap_agent.host.firewall.connections import Limits
from wgmap_agent.host.firewall.older_connections import MIDWAY
from wgmap_agent.host.firewall.table import Table
from wgmap_chaos.lab.namespace import socket_in

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]
OVERLAYS = {4: ip_network("10.66.0.0/16"), 6: ip_network("fd66::/56")}
INTERNET = {4: ip_network("198.51.100.0/24"), 6: ip_network("2001:db8::/64")}
PORT = 7
QUIET = 2
KNOWN = 10  # senders; those with higher numbers are in no map
FLOOD = 50


class Host:
    """A host, and a link on which each of many senders has a network."""

    def __init__(self, bed: Netbed, version: int, stack: ExitStack) -> None:
        self.namespace = bed.namespace("h")
        self.overlay = OVERLAYS[version]
        self.internet = INTERNET[version]
        self.senders = list[IPNetwork](self.overlay.subnets(8))[1:]
        self._ports = itertools.count(1024)
        peers = bed.namespace("p")
        ours, theirs = ([f"{self.overlay[end]}/{self.overlay.prefixlen}"] for end in (1, 2))
        self._link, _ = bed.veth(self.namespace, peers, ours, theirs)
        peers.ip("route", "add", str(self.internet), "via", str(self.overlay[1]))
        self.namespace.ip("route", "add", "local", str(self.internet), "dev", "lo")
        self.namespace.run("nft", "table inet tracking { chain unused { ct state new; }; }")
        self.namespace.run("sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=3600")
        stack.enter_context(self.namespace.entered())
        self.table = stack.enter_context(closing(Table("tun", self._link)))
        with peers.entered():
            self._raw = socket.socket(FAMILIES[version], socket.SOCK_RAW, socket.IPPROTO_RAW)
        stack.enter_context(self._raw)
        self._server = stack.enter_context(socket_in(self.namespace.name, FAMILIES[version]))
        self._server.bind(("", PORT))
        self._server.settimeout(TIMEOUT_S)
        self._count_arrivals()

    def limit(self, limits: Limits, *, forwards: bool = True) -> None:
        known = enumerate(self.senders[:KNOWN], 1)
        self.table.update_elements([StateChange(Kind.OWNER, net, None, n) for n, net in known])
        maps = [each for each in self.table.prefix_sets if each.group == Kind.OWNER]
        if forwards:
            text = connections.peer_chains(self._link, maps, [self.overlay], limits)
        else:
            text = connections.host_chains(self._link, maps, limits)
        text += connections.midway_chains(self._link, maps)
        self.table.write_rules(text + connections.tunnel_chains(PORT, limits))

    def flood(self, sender: int, destination: IPAddress | None = None) -> int:
        """Open connections from many addresses of a sender, and return how many pass."""
        for number in range(FLOOD):
            source = Endpoint(self.senders[sender][1 + number], next(self._ports))
            self._send(source, destination or self.overlay[1], b"new")
        return self._count_arrivals()

    def send_first(self, sender: int) -> int:
        """Begin flows from the host to a sender, and return how many pass."""
        passed = 0
        for _ in range(FLOOD):
            with suppress(PermissionError):
                self._server.sendto(b"x", (str(self.senders[sender][1]), next(self._ports)))
                passed += 1
        return passed

    def lists(self, meter: str) -> list[str]:
        """Return the kernel's lists of connections in the meters whose names begin like this."""
        table = self.namespace.run("nft", "list table inet wgmap_tun")
        sets = re.findall(rf"set {meter}\w* {{[^}}]*", table)
        return re.findall(r"ct count over \d+", "".join(sets))

    def _count_arrivals(self) -> int:
        """Count the packets that arrive. The last has an open connection, so no quota drops it."""
        self._send(Endpoint(self.overlay[2], PORT), self.overlay[1], b"end")
        return len(list(iter(lambda: self._server.recv(8), b"end")))

    def _send(self, source: Endpoint, destination: IPAddress, data: bytes) -> None:
        packet = build_packet(source, Endpoint(destination, PORT), data)
        self._raw.sendto(packet, (str(destination), 0))


@pytest.fixture(params=[4, 6])
def host(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr(connections, "QUIET_CONNECTIONS", QUIET)
    freeze_rates(monkeypatch, burst=999)
    with netbed("cs") as bed, ExitStack() as stack:
        yield Host(bed, request.param, stack)


def test_each_peer_has_a_conntrack_quota_that_a_new_setting_changes(host: Host) -> None:
    host.limit(Limits(total=10_000, share=20))
    assert [host.flood(sender) for sender in (0, 0, 1, KNOWN, KNOWN + 1)] == [20, 0, 20, 20, 0]
    host.limit(Limits(total=10_000, share=30))
    assert host.flood(0) == 30


def test_a_connection_picked_up_midstream_on_our_side_counts_towards_its_peers_quota(
    host: Host,
) -> None:
    host.limit(Limits(total=10_000, share=20))
    assert host.send_first(0) == FLOOD, "the host's own connections have no limit"
    rules = f"type filter hook output priority 0; ct label set {MIDWAY};"
    host.namespace.run("nft", f"table inet access {{ chain pick_up {{ {rules} }}; }}")
    assert [host.send_first(0), host.flood(0), host.send_first(1)] == [20, 0, 20]


def test_busy_senders_leave_a_reserve_and_all_quotas_fit_the_conntrack_table(host: Host) -> None:
    host.limit(Limits(total=30, share=12))
    assert [host.flood(sender) for sender in range(6)] == [12, 12, QUIET, QUIET, QUIET, 0]


def test_a_host_that_forwards_nothing_has_conntrack_quotas_and_a_reserve(
    host: Host, tmp_path: Path
) -> None:
    host.limit(Limits(total=30, share=12), forwards=False)
    passed = [host.flood(sender) for sender in (0, 0, 1, 2, 3, 4, 5)]
    assert passed == [12, 0, 12, QUIET, QUIET, QUIET, 0]
    saved = tmp_path / "ruleset"
    saved.write_text("flush ruleset\n" + host.namespace.run("nft", "list ruleset"))
    host.namespace.run("nft", "-f", str(saved))


@pytest.mark.parametrize("forwards", [True, False])
def test_a_quota_that_is_divided_among_short_lists_admits_no_more_and_no_fewer(
    host: Host, forwards: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(meters, "LIST_LENGTH", 10)
    host.limit(Limits(total=10_000, share=40), forwards=forwards)
    # Lists are chosen at random. One stays short of its limit in fewer than one of 10^11 runs.
    assert sum(host.flood(0) for _ in range(4)) == 40
    assert len(host.lists("open_connections")) == 4


def test_a_quota_of_nat_ports_is_divided_among_short_lists(
    host: Host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(meters, "LIST_LENGTH", 10)
    host.limit(Limits(total=10_000, share=80))
    assert sum(host.flood(0, host.internet[1]) for _ in range(2)) == 20
    assert len(host.lists("open_ports")) == 2
    saved = tmp_path / "ruleset"
    saved.write_text("flush ruleset\n" + host.namespace.run("nft", "list ruleset"))
    host.namespace.run("nft", "-f", str(saved))


@pytest.mark.parametrize(("forwards", "tests"), [(True, 2), (False, 1)])
def test_the_list_that_shows_a_sender_to_be_busy_gets_none_of_its_further_connections(
    host: Host, forwards: bool, tests: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(meters, "BUSY_S", 3600)
    host.limit(Limits(total=10_000, share=1_000), forwards=forwards)
    rules = host.table.read_rules() or ""
    counting = rules.replace("add @quiet_", 'counter name "listed" add @quiet_')
    host.table.write_rules("counter listed {}\n" + counting)
    assert host.flood(0, host.internet[1]) == FLOOD
    listed = host.namespace.run("nft", "list counter inet wgmap_tun listed")
    assert f"packets {tests * (QUIET + 1)} " in listed


def test_a_sender_whose_busy_mark_expires_gets_no_more_of_the_reserve(host: Host) -> None:
    host.limit(Limits(total=30, share=12))
    assert [host.flood(sender) for sender in range(3)] == [12, 12, QUIET]
    marks = f"marked_connections{host.overlay.version}_12_of_30"
    host.namespace.run("nft", f"flush set inet wgmap_tun {marks}")
    assert [host.flood(sender) for sender in (2, 3)] == [0, QUIET]


def test_each_sender_gets_a_quota_of_the_nat_ports_for_one_destination(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "EXIT_PORTS", range(72))
    host.limit(Limits(total=10_000, share=1_000))
    assert [host.flood(sender, host.internet[1]) for sender in range(4)] == [18, 18, 18, QUIET]
    assert host.flood(3, host.internet[2]) == 18


@pytest.mark.parametrize("forwards", [True, False])
def test_connections_that_no_longer_count_towards_a_quota_are_still_rate_limited(
    host: Host, forwards: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    freeze_rates(monkeypatch)
    host.namespace.run("sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=0")
    host.limit(Limits(total=10_000, share=20), forwards=forwards)
    assert [host.flood(sender) for sender in (0, 0, 1)] == [20, 0, 20]


def test_a_saved_ruleset_lists_the_refused_senders_and_loads_again(
    host: Host, tmp_path: Path
) -> None:
    host.limit(Limits(total=10_000, share=20))
    host.flood(0, host.internet[1])
    saved = host.namespace.run("nft", "list ruleset")
    samples = f"list set inet wgmap_tun too_many_connections{host.overlay.version}"
    assert str(host.internet[1]) in host.namespace.run("nft", samples)
    file = tmp_path / "ruleset"
    file.write_text(f"flush ruleset\n{saved}")
    host.namespace.run("nft", "-f", str(file))


def test_a_peer_gets_no_larger_conntrack_quota_by_splitting_its_prefix(host: Host) -> None:
    host.limit(Limits(total=10_000, share=20))
    network = host.senders[0]
    assert host.flood(0) == 20
    parts = [host_prefix(network[1 + number]) for number in range(FLOOD)]
    host.table.update_elements([StateChange(Kind.OWNER, network, 1, None)])
    host.table.update_elements([StateChange(Kind.OWNER, part, None, 1) for part in parts])
    assert host.flood(0) == 0

    host.table.update_elements([StateChange(Kind.OWNER, part, 1, 0xFFFF_FFF0) for part in parts])
    assert host.flood(0) == 20, "their next owner has a share of its own"
    elements = host.table.read_elements()
    assert elements[Kind.OWNER, parts[0]] == 0xFFFF_FFF0
    assert (Kind.OWNER, network) not in elements


def test_a_tunnel_that_changes_its_port_gets_only_a_few_replied_conntrack_entries(
    host: Host,
) -> None:
    host.limit(Limits(total=10_000, share=1_000))
    rules = f"type filter hook output priority 0; udp sport {PORT} ct direction reply counter;"
    host.namespace.run("nft", f"table inet answered {{ chain watch {{ {rules} }}; }}")
    for port in range(1024, 1024 + FLOOD):
        host._send(Endpoint(host.overlay[2], port), host.overlay[1], b"data")
        host._server.sendto(*host._server.recvfrom(8))
    assert f"packets {QUIET} " in host.namespace.run("nft", "list table inet answered")
