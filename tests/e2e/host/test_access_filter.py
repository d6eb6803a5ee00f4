"""The filter in a real kernel, with a veth in place of the data interface."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from ipaddress import ip_network
from itertools import product
from random import Random
from typing import NamedTuple

import pytest

from support.builders.state_machine import prefix
from support.connections import drain, listening, open_socket
from support.lanes import slow
from support.netns import Namespace, netbed
from support.properties.policy import ModelPeer, ModelPolicy, random_peer, random_policy
from support.waiting import wait_until
from wgmap.addresses import IPAddress, IPNetwork
from wgmap_agent.host.access_filter import MAX_UNUSED_SETS, AccessFilter
from wgmap_cluster.policy import file
from wgmap_cluster.policy.access import Access

pytestmark = pytest.mark.netns
PORTS = range(52, 56)
RECEIVER = ModelPeer(1, frozenset(), is_router=True)
SENDERS = ModelPeer(2, frozenset(), is_router=True), ModelPeer(3, frozenset(), is_router=False)
OWN_PREFIXES = [ip_network(each) for each in RECEIVER.prefixes]
SOURCE = ip_network("10.66.0.2/32")


class Link(NamedTuple):
    host: Namespace
    peers: Namespace
    tables: AccessFilter


def addresses(*peers: ModelPeer) -> list[IPAddress]:
    return [address for peer in peers for address in peer.own + peer.behind]


@pytest.fixture
def link() -> Iterator[Link]:
    with netbed("acl") as bed, ExitStack() as stack:
        host = bed.namespace("host")
        peers = bed.namespace("peers")
        ends = bed.veth(host, peers, map(str, addresses(RECEIVER)), map(str, addresses(*SENDERS)))
        macs = [
            namespace.run("cat", f"/sys/class/net/{end}/address").strip()
            for namespace, end in zip((host, peers), ends, strict=True)
        ]
        # A tunnel has no neighbour discovery, so the filter does not allow it.
        for namespace, end, mac, others in (
            (host, ends[0], macs[1], SENDERS),
            (peers, ends[1], macs[0], [RECEIVER]),
        ):
            for address in map(str, addresses(*others)):
                namespace.ip("neighbour", "add", address, "lladdr", mac, "dev", end)
                namespace.ip("route", "add", address, "dev", end)
        with host.entered():
            tables = stack.enter_context(closing(AccessFilter("wgmap_test_access", ends[0])))
        yield Link(host, peers, tables)


def arrivals(link: Link) -> set[str]:
    """Send from every address to every address and port, and return what the filter lets in."""
    denied_before = link.tables.count_denied()
    arrived: set[str] = set()
    count = 0
    with ExitStack() as stack:
        servers = [
            stack.enter_context(listening(link.host.name, "::", f"udp/{port}")) for port in PORTS
        ]
        for source in addresses(*SENDERS):
            client = stack.enter_context(open_socket(link.peers.name, str(source), "udp"))
            client.bind((str(source), 0))
            for destination, port in product(addresses(RECEIVER), PORTS):
                if source.version == destination.version:
                    client.sendto(
                        f"{source} {destination} {port}".encode(), (str(destination), port)
                    )
                    count += 1

        def is_complete() -> bool:
            arrived.update(data.decode() for server in servers for data in drain(server))
            return len(arrived) + link.tables.count_denied() - denied_before == count

        wait_until(is_complete, "every packet has arrived or is counted as denied")
    return arrived


def grants_at(
    receiver: ModelPeer, senders: list[ModelPeer], policy: ModelPolicy
) -> dict[IPNetwork, str]:
    access = Access(file.parse(policy.text).document.rule_set)
    grants = {}
    for sender in senders:
        verdict = access.verdict(access.party(sender.spec), access.party(receiver.spec))
        for each in sender.prefixes:
            if verdict and (text := verdict.grants(prefix(each), sender.spec)) is not None:
                grants[ip_network(each)] = text
    return grants


@pytest.mark.parametrize("seeds", [range(10), *slow(range(10, 120))], ids=str)
def test_random_policies_against_the_model(link: Link, seeds: range) -> None:
    link.tables.write({}, OWN_PREFIXES)
    former: dict[IPNetwork, str] = {}
    sizes = Counter[bool]()
    for seed in seeds:
        rng = Random(seed)
        policy = random_policy(rng)
        receiver, *senders = (
            random_peer(rng, peer.number, is_router=peer.is_router) for peer in (RECEIVER, *SENDERS)
        )
        grants = grants_at(receiver, senders, policy)
        link.tables.update(grants, grants.keys() | former.keys())
        former = grants
        expected = {
            f"{source} {destination} {port}"
            for sender in senders
            for source, destination, port in product(addresses(sender), addresses(receiver), PORTS)
            if source.version == destination.version
            and policy.allows((sender, source), (receiver, destination), ("udp", port))
        }
        assert arrivals(link) == expected, seed
        assert link.tables.is_intact()
        sizes[bool(expected)] += 1
    assert sizes[True] > len(seeds) / 3


def test_only_the_longest_prefix_counts(link: Link) -> None:
    link.tables.write({ip_network("10.66.0.0/24"): "udp/52", SOURCE: "udp/53"}, OWN_PREFIXES)
    assert arrivals(link) == {"10.66.0.2 10.66.0.1 53", "10.66.0.3 10.66.0.1 52"}


@pytest.mark.parametrize(
    "damage",
    [
        "flush ruleset",
        "flush table inet wgmap_test_access",
        "insert rule inet wgmap_test_access inbound accept",
    ],
)
def test_damage_is_noticed_and_opens_nothing(link: Link, damage: str) -> None:
    link.tables.write({SOURCE: "udp/53"}, OWN_PREFIXES)
    link.host.run("nft", damage)
    assert not link.tables.is_intact()
    assert arrivals(link) == {"10.66.0.2 10.66.0.1 53"}
    link.tables.update({SOURCE: "udp/54"}, [SOURCE])
    assert arrivals(link) == {"10.66.0.2 10.66.0.1 54"}


def test_the_next_run_finds_the_grants(link: Link) -> None:
    assert link.tables.read_grants() is None
    grants: dict[IPNetwork, str] = {
        SOURCE: "icmp tcp/22,to=10.77.1.0/25",
        ip_network("fd77:2::/64"): "*,from=fd77:2::/80",
        ip_network("10.66.0.3/32"): "",
    }
    link.tables.write(grants, OWN_PREFIXES)
    assert link.tables.read_grants() == grants
    link.tables.remove()
    assert link.host.run("nft", "list tables") == ""


def test_unused_lists_of_grants_do_not_pile_up(link: Link) -> None:
    link.tables.write({}, OWN_PREFIXES)
    for port in range(1, 3 * MAX_UNUSED_SETS):
        link.tables.update({SOURCE: f"udp/{port}"}, [SOURCE])
    listing = link.host.run("nft", "list table inet wgmap_test_access")
    assert 0 < listing.count("\tset ") <= MAX_UNUSED_SETS + 1


def test_many_peers_fit_into_one_transaction(link: Link) -> None:
    many = ip_network("10.128.0.0/18")
    grants: dict[IPNetwork, str] = {ip_network(each): f"tcp/{1 + int(each) % 50}" for each in many}
    link.tables.write(grants | {SOURCE: "udp/53"}, OWN_PREFIXES)
    assert arrivals(link) == {"10.66.0.2 10.66.0.1 53"}
