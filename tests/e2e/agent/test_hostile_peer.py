"""The kernel's rules protect an agent's host from a peer that runs its own program."""

import asyncio
import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from ipaddress import IPv6Address, ip_address
from pathlib import Path

import pytest

from support.builders.forged_packets import udp6_frame
from support.flows import PORT, exchange
from support.netns import Namespace
from support.overlay import is_up
from support.processes.agents import AgentHost
from support.processes.fleet import Fleet, fleet
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import Endpoint
from wgmap.net import rawport
from wgmap.net.tun import Tun
from wgmap_agent.host.dataport import DataPort

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.guarantee]

DATA_PORT = 51820
CONTROL_PORT = 51823  # the agent's
IP_TRANSPARENT = 19  # lets a socket send from an address that its host does not have
FLOOD = 30_000  # messages: several times what the agent's socket holds
MESSAGES_PER_S = 2_000  # as docs/internals/architecture.md says
MESSAGE_BURST = 2_500
EARLY = b"\xe1" + bytes(39)


def udp_socket(namespace: Namespace, address: str, port: int = 0) -> socket.socket:
    """Return a socket that is bound to any address, forged or not."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with namespace.entered():
        opened = socket.socket(family, socket.SOCK_DGRAM)
    opened.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
    opened.bind((address, port))
    opened.settimeout(TIMEOUT_S)
    return opened


async def connect(bed: Fleet) -> None:
    await exchange(bed.a2.namespace, bed.a1.namespace, bed.a1.eids[0], 3)

    await eventually(lambda: is_up(bed.a1.namespace, *bed.a2.eids), "the victim uses the tunnel")
    await eventually(lambda: is_up(bed.a2.namespace, *bed.a1.eids), "the attacker uses it")


def has_rules_for_networks(agent: AgentHost) -> bool:
    return "@up4_24" in agent.namespace.run("nft", "list", "ruleset")


def catch_wireguard_packet(attacker: AgentHost, victim: AgentHost) -> bytes:
    """Return an authentic packet for the victim that the attacker's device has not delivered."""
    key = attacker.namespace.run("wg", "show", attacker.data, "peers").strip()
    aim = "wg", "set", attacker.data, "peer", key, "endpoint"
    with (
        udp_socket(attacker.namespace, "127.0.0.1", 5000) as catcher,
        udp_socket(attacker.namespace, attacker.eids[0]) as sender,
    ):
        attacker.namespace.run(*aim, "127.0.0.1:5000")
        sender.sendto(b"x", (victim.eids[0], PORT))
        caught = catcher.recv(2000)
    attacker.namespace.run(*aim, f"{victim.underlay[0]}:{DATA_PORT}")
    return caught


def send_udp(attacker: AgentHost, destination: str, source: str, message: bytes) -> None:
    with udp_socket(attacker.namespace, source) as sender:
        sender.sendto(message, (destination, DATA_PORT))


def deliver_early(victim: AgentHost, source: str, message: bytes) -> None:
    """Write a datagram into the TUN, as the agent does with an early packet."""
    origin = IPv6Address(source), 5000
    target = IPv6Address(victim.eids[1]), DATA_PORT
    packet = udp6_frame((b"", b""), origin, target, message).removeprefix(b"\x86\xdd")
    with victim.namespace.entered(), Tun(victim.tun) as tun:
        tun.write(packet)


@contextmanager
def counting(agent: AgentHost, endpoint: str) -> Iterator[Callable[[str], int]]:
    """Count the data device's packets: those ``sent`` to an address, and those ``looped``."""
    family = "ip6" if ":" in endpoint else "ip"
    table = f"""table inet test {{
        counter sent {{}}
        counter looped {{}}
        chain first {{
            type filter hook output priority -1000
            {family} daddr {endpoint} udp sport {DATA_PORT} counter name sent
        }}
        chain last {{
            type filter hook postrouting priority 1000
            oifname "{agent.data}" udp sport {DATA_PORT} counter name looped
        }}
    }}"""

    def count(name: str) -> int:
        listed = json.loads(agent.namespace.run("nft", "-j", f"list counter inet test {name}"))
        return int(listed["nftables"][-1]["counter"]["packets"])

    agent.namespace.run("nft", table)
    yield count
    agent.namespace.run("nft", "delete table inet test")


async def attack(bed: Fleet, source: str, send: Callable[[str, bytes], None]) -> None:
    """Make the victim answer to an overlay address; assert that the answer enters no tunnel."""
    victim = bed.a1
    attacker = bed.a2
    caught = catch_wireguard_packet(attacker, victim)
    with (
        counting(victim, source) as count,
        udp_socket(victim.namespace, victim.eids[0], PORT) as echo,
    ):
        send(source, caught)
        echo.sendto(*echo.recvfrom(64))
        await eventually(lambda: count("sent") > 0, f"the victim answers to {source}")
        assert count("looped") == 0, source


async def test_a_tunnel_is_never_routed_into_itself(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        victim = bed.a1
        attacker = bed.a2
        await connect(bed)
        for family in ("-4", "-6"):  # Without a route the marked answers would not be sent at all.
            victim.namespace.ip(family, "route", "add", "default", "dev", victim.port)
        for agent in bed.agents:  # Each agent has written the rule for the other's network.
            await eventually(partial(has_rules_for_networks, agent), "a rule for each set")
        for agent in bed.agents:  # the rule holds without them
            await asyncio.to_thread(agent.terminate)

        await attack(bed, attacker.eids[0], partial(send_udp, attacker, victim.eids[0]))
        await attack(bed, attacker.eids[0], partial(send_udp, attacker, "10.77.1.1"))  # routed
        await attack(bed, attacker.eids[1], partial(send_udp, attacker, victim.eids[1]))
        await attack(bed, attacker.eids[1], partial(deliver_early, victim))
        # On the underlay, with a source inside the overlay.
        await attack(bed, attacker.eids[1], partial(send_udp, attacker, victim.underlay[1]))
        assert (await exchange(attacker.namespace, victim.namespace, victim.eids[0], 3)).lost == []

        # A host behind the router may run a WireGuard of its own through the overlay.
        with (
            udp_socket(victim.lan, victim.lan_hosts[0], DATA_PORT) as sender,
            udp_socket(attacker.lan, attacker.lan_hosts[0], DATA_PORT) as receiver,
        ):
            sender.sendto(b"nested", receiver.getsockname())
            assert receiver.recv(64) == b"nested"


async def test_control_tunnel_packets_are_never_routed_into_a_tunnel(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        await connect(bed)
        with bed.a1.namespace.entered():
            control = DataPort(socket.AF_INET6, CONTROL_PORT, mark=0)  # routed into the overlay
        with closing(control):
            for address in (bed.a2.eids[1], "fd66::99", bed.server.address):
                with pytest.raises(PermissionError):
                    control.send(Endpoint(ip_address(address), 9), b"x")
            control.send(Endpoint(ip_address(bed.a2.underlay[1]), 9), b"x")


def read_all(port: DataPort) -> list[bytes]:
    messages = []
    with suppress(BlockingIOError):
        while True:
            messages.append(rawport.receive(port.socket).data)
    return messages


@pytest.mark.parametrize("version", [4, 6])
async def test_a_flood_from_one_sender_does_not_starve_the_messages_of_others(
    tmp_path: Path, version: int
) -> None:
    """The host sends to itself, from forged addresses: the lab's wires would lose most of it."""
    own, other, flooders = {
        4: ("127.0.0.1", "127.0.0.2", ["127.0.0.3"]),
        6: ("::1", "2001:db8:1::1", [f"2001:db8:2::{number}" for number in range(1, 101)]),
    }[version]
    async with fleet(tmp_path, 0, count=1) as bed:
        host = bed.a1.namespace
        with host.entered():  # a socket like the agent's, which nobody reads meanwhile
            port = DataPort(socket.AF_INET6 if version == 6 else socket.AF_INET, DATA_PORT, mark=0)
        with closing(port):
            began = time.monotonic()
            for address in flooders:
                with udp_socket(host, address) as flooder:
                    flooder.sendto(EARLY + bytes(60_000), (own, DATA_PORT))
                    for _ in range(FLOOD // len(flooders)):
                        flooder.sendto(EARLY, (own, DATA_PORT))
            # The limit is a rate, so a slow machine only makes this bound more generous.
            share = MESSAGE_BURST + MESSAGES_PER_S * (time.monotonic() - began + 0.1)
            messages = read_all(port)
            assert set(messages) == {EARLY}, "only the short ones"
            assert len(messages) <= share
            with udp_socket(host, other) as sender:
                sender.sendto(EARLY + b"other", (own, DATA_PORT))

            def has_arrived() -> bool:
                messages.extend(read_all(port))
                return EARLY + b"other" in messages

            await eventually(has_arrived, "the other sender's message")
