"""The kernel rate-limits the packets to the agent for each local user and each container."""

import json
import os
import socket
from collections.abc import Iterable
from contextlib import closing, suppress
from ipaddress import ip_address, ip_network

import pytest

from support.frozen_rates import freeze_rates
from support.netns import Namespace, netbed
from support.waiting import wait_until
from wgmap.addresses import Endpoint, IPAddress
from wgmap.net.nftables.syntax import base_chain, chain
from wgmap.net.udp import FAMILIES
from wgmap_agent.core.types import Interface
from wgmap_agent.host.firewall import chains, shares
from wgmap_agent.host.firewall.table import Table

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]

BURST = 20
FLOOD = 200
NETWORKS = {4: ("10.66.0.0/16", "172.17.0.0/16"), 6: ("fd66::/64", "fd17::/64")}


def open_as(namespace: Namespace, source: IPAddress, user: int = 0) -> socket.socket:
    with namespace.entered():
        os.seteuid(user)
        try:
            sock = socket.socket(FAMILIES[source.version], socket.SOCK_DGRAM)
        finally:
            os.seteuid(0)
    sock.bind((str(source), 0))
    return sock


def count_passed(host: Namespace, sock: socket.socket, destinations: Iterable[IPAddress]) -> int:
    """Send a packet to each destination, and return how many have passed the limits."""

    def read(counter: str) -> int:
        text = host.run("nft", "-j", "list", "counter", "inet", "wgmap_tun", counter)
        return int(json.loads(text)["nftables"][-1]["counter"]["packets"])

    offered = read("offered")
    passed = read("passed")
    for destination in destinations:
        offered += 1
        with suppress(PermissionError):  # A local sender learns of a drop.
            sock.sendto(b"", (str(destination), 9))
    wait_until(lambda: read("offered") == offered, "all packets are judged")
    return read("passed") - passed


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("senders", ["users", "containers"])
@pytest.mark.parametrize("limit", ["DESTINATION", "PACKET"])
def test_a_flood_exhausts_only_its_own_senders_rate_limit(
    version: int, senders: str, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, f"{limit}S_PER_S", 1)
    monkeypatch.setattr(shares, f"{limit}_BURST", BURST)
    overlay, bridge = map(ip_network, NETWORKS[version])
    established = overlay[9]
    with netbed("ws") as bed:
        host, containers = bed.namespace("h"), bed.namespace("c")
        near, *far = (f"{bridge[number]}/{bridge.prefixlen}" for number in (1, 2, 3))
        bed.veth(host, containers, [near], far)
        data, _ = bed.veth(
            host, bed.namespace("p"), [f"{overlay[1]}/{overlay.prefixlen}"], [], label="d"
        )
        host.ip("link", "set", data, "arp", "off")
        host.run("sysctl", "-w", f"net.ipv{version}.conf.all.forwarding=1")
        containers.ip("route", "add", str(overlay), "via", str(bridge[1]))
        containers.run("ping", "-c1", "-W60", str(bridge[1]))
        with host.entered(), closing(Table("tun", data)) as table:
            table.write_rules(
                chain(
                    "established", f"{'ip' if version == 4 else 'ip6'} daddr {established} accept"
                )
                + shares.share_chains(data)
                + "counter offered {}\ncounter passed {}\n"
                + base_chain(
                    "before",
                    "postrouting",
                    0,
                    'udp dport 9 counter name "offered"',
                    comment="before",
                )
                + base_chain(
                    "hide",
                    "postrouting",
                    "srcnat",
                    "udp dport 9 masquerade",
                    kind="nat",
                    comment="NAT",
                )
                + base_chain(
                    "after",
                    "postrouting",
                    200,
                    'udp dport 9 counter name "passed" drop',
                    comment="after",
                )
            )
        if senders == "users":
            hostile, honest = (open_as(host, overlay[1], user) for user in (1001, 1002))
        else:
            hostile, honest = (open_as(containers, bridge[number]) for number in (2, 3))
        scan = [overlay[1000 + number] for number in range(FLOOD)]
        stream = [overlay[5]] * FLOOD
        flood = scan if limit == "DESTINATION" else stream
        with hostile, honest, open_as(host, overlay[1]) as root:
            assert BURST <= count_passed(host, hostile, flood) < FLOOD / 2
            assert count_passed(host, hostile, [established] * FLOOD) == FLOOD
            modest = stream if limit == "DESTINATION" else scan[-BURST:]
            assert count_passed(host, honest, modest) == len(modest)
            assert count_passed(host, root, flood) == FLOOD


@pytest.mark.parametrize("version", [4, 6])
def test_the_kernels_replies_to_a_peer_are_rate_limited_per_peer(
    version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    freeze_rates(monkeypatch, burst=5)
    overlay = ip_network(NETWORKS[version][0])
    near, *far = (f"{overlay[number]}/{overlay.prefixlen}" for number in (1, 2, 3))
    with netbed("wa") as bed:
        host = bed.namespace("h")
        peers = bed.namespace("p")
        data, _ = bed.veth(host, peers, [near], far)
        with host.entered(), closing(Table("tun", data)) as table:
            table.write_rules(chain("established") + shares.share_chains(data))
            for _ in range(20):  # Each SYN gets a reset.
                with peers.entered(), socket.socket(FAMILIES[version]) as client:
                    client.setblocking(False)
                    client.bind((str(overlay[2]), 0))
                    client.connect_ex((str(overlay[1]), 9))
            wait_until(lambda: table.read_drops()[0] >= 15, "the excess is dropped")
        peers.run("ping", "-c1", "-W60", "-I", str(overlay[3]), str(overlay[1]))


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(("kind", "size"), [(b"\1", 148), (b"\2", 92)])
def test_other_senders_cannot_exhaust_the_hosts_handshake_limit_at_a_wireguard_under_load(
    version: int, kind: bytes, size: int
) -> None:
    link = ip_network(NETWORKS[version][1])
    plain = kind.ljust(size, b"\0")
    with_cookie = plain[:-1] + b"\1"
    with netbed("wc") as bed:
        host = bed.namespace("h")
        far = bed.namespace("s")
        bed.veth(host, far, [f"{link[1]}/{link.prefixlen}"], [f"{link[2]}/{link.prefixlen}"])
        with host.entered(), closing(Table("tun", "data")) as table:
            rules = chains.cookie_chains(fwmark=1)
            table.write_rules(rules.replace("/second", "/hour").replace("timeout 2s", "timeout 1h"))
        with open_as(host, link[1]) as sender, open_as(far, link[2]) as server:
            sender.connect(server.getsockname())
            for _ in range(chains.COOKIE_BURST):
                sender.send(with_cookie)
            with pytest.raises(PermissionError):
                sender.send(with_cookie)
            sender.send(plain)
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 1)
            sender.send(with_cookie)


@pytest.mark.parametrize("version", [4, 6])
def test_a_user_hides_no_handshakes_in_a_batch_of_datagrams(version: int) -> None:
    link = ip_network(NETWORKS[version][1])
    batch = bytes(2 * 92)
    with netbed("wb") as bed:
        host = bed.namespace("h")
        ends = [f"{link[1]}/{link.prefixlen}"], [f"{link[2]}/{link.prefixlen}"]
        bed.veth(host, bed.namespace("s"), *ends)
        with host.entered(), closing(Table("tun", "data")) as table:
            rules = chains.cookie_chains(1, [Endpoint(link[2], 9)])
            table.write_rules(rules.replace("/second", "/hour").replace("timeout 2s", "timeout 1h"))
        with open_as(host, link[1], user=1001) as sender:
            for _ in range(chains.COOKIE_BURST):
                sender.sendto(batch, (str(link[2]), 9))
            with pytest.raises(PermissionError):
                sender.sendto(batch, (str(link[2]), 9))
            sender.sendto(batch, (str(link[2]), 10))
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 1)  # as wireguard-go does
            sender.sendto(batch, (str(link[2]), 9))


@pytest.mark.parametrize(
    ("sources", "expected"),
    [("127.0.1.{}", 1), ("fd17:0:0:{}::1", 2), ("fd17:0:0:{}00::1", 4), ("fd17:0:{}::1", 9)],
    ids=["loopback", "a /56", "a /48", "other customers"],
)
def test_many_source_addresses_get_only_a_few_rate_limits_on_the_data_port(
    sources: str, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chains, "MESSAGE_BURST", 1)
    freeze_rates(monkeypatch)
    addresses = [ip_address(sources.format(number)) for number in range(1, 10)]
    with netbed("wm") as bed:
        host = bed.namespace("h")
        far = bed.namespace("s")
        bed.veth(host, far, ["fd17::1/64"], ["fd17::2/64"])
        far.run("sysctl", "-w", "net.ipv6.ip_nonlocal_bind=1")
        far.run("ping", "-c1", "-W60", "fd17::1")
        rules = chains.message_chains({each: each.value for each in Interface}, 9, 1420)
        with host.entered(), closing(Table("tun", "data")) as table:
            table.write_rules(
                rules
                + "counter offered {}\ncounter passed {}\n"
                + base_chain(
                    "before", "input", -1, 'udp dport 9 counter name "offered"', comment="before"
                )
                + base_chain(
                    "after", "input", 1, 'udp dport 9 counter name "passed" drop', comment="after"
                )
            )
        passed = 0
        for address in addresses:
            destination = address if address.is_loopback else ip_address("fd17::1")
            with open_as(host if address.is_loopback else far, address) as sender:
                passed += count_passed(host, sender, [destination])
        assert passed == expected
