"""The host sees one interface, and the overlay's packets leave by no other."""

import asyncio
import json
import os
import shutil
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from support.flows import PORT, exchange, transfer
from support.netns import Namespace
from support.overlay import is_up, redirected
from support.processes.agents import AgentHost
from support.processes.fleet import contact, fleet
from support.waiting import TIMEOUT_S, eventually
from wgmap_chaos.lab.lab import forget

pytestmark = pytest.mark.netns
# The first byte of a WireGuard message is its type, and 1 is the handshake initiation.
DROP_INITIATIONS = """table inet handshakes {
    chain input { type filter hook input priority 0; udp dport 51820 @th,64,8 1 drop; }
}"""
NFT_WITHOUT_TPROXY = """#!/bin/sh
[ "$*" = "-f -" ] || exec {nft} "$@"
sed 's/tproxy ip to .*/jump missing/' | {nft} -f -
"""
# $0 is the LAN's namespace. Its host gets a source address outside of the overlay, as a guest has.
MASQUERADED_GUEST = (
    "inner=$(ip -n $0 -o addr show to 10.77.1.2 | cut -d' ' -f2);"
    " ip -n $0 addr add 172.17.0.2/32 dev $inner;"
    " ip -n $0 route replace default via 10.77.1.1 src 172.17.0.2;"
    " ip route add 172.17.0.2 via 10.77.1.2;"
    " nft 'table ip box { chain out { type nat hook postrouting priority 100;"
    " ip saddr 172.17.0.0/16 masquerade; }; }'"
)


def counted(namespace: Namespace, name: str) -> int:
    listing = json.loads(namespace.run("nft", "-j", f"list counter inet test {name}"))
    return int(listing["nftables"][-1]["counter"]["packets"])


def send(source: Namespace, address: str, port: int = PORT) -> None:
    """Send a datagram. The kernel's refusal is as good as a silent drop."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with source.entered(), socket.socket(family, socket.SOCK_DGRAM) as sender, suppress(OSError):
        sender.sendto(b"secret", (address, port))


@pytest.mark.guarantee
async def test_early_and_later_packets_meet_the_same_firewall(tmp_path: Path) -> None:
    """The firewall names only the data interface, and checks the reverse path strictly."""
    async with fleet(tmp_path, 0, rp_filter=1) as bed:
        sender = bed.a1
        receiver = bed.a2
        firewall = f"""table inet test {{
            counter closed {{}}
            chain input {{
                type filter hook input priority 0
                iifname "{receiver.data}" udp dport 2222 counter name closed drop
                iifname != "{receiver.data}" udp dport {PORT} drop
                udp dport {PORT} fib saddr . iif oif missing drop
            }}
        }}"""
        receiver.namespace.run("nft", firewall)
        for agent in bed.agents:
            agent.namespace.run("nft", DROP_INITIATIONS)
        await contact(bed)
        send(sender.namespace, receiver.eids[0], 2222)
        await eventually(lambda: counted(receiver.namespace, "closed") > 0, "the rule applies")
        assert sender.counter("handshake_completed") == 0

        for agent in bed.agents:
            agent.namespace.run("nft", "delete table inet handshakes")

        async def bypasses_the_agents() -> bool:
            before = [redirected(agent.namespace, agent.tun) for agent in bed.agents]
            await contact(bed)
            for target in receiver.lan_hosts:
                assert (await exchange(sender.lan, receiver.lan, target, 5)).lost == []
            return before == [redirected(agent.namespace, agent.tun) for agent in bed.agents]

        async with asyncio.timeout(TIMEOUT_S):
            while not await bypasses_the_agents():
                pass

        # At boot the saved rules are loaded before any interface exists.
        saved = tmp_path / "nftables.conf"
        saved.write_text(sender.namespace.run("nft", "list", "ruleset"))
        booted = bed.net.bed.namespace("boot")
        booted.run("nft", "-f", str(saved))
        assert is_up(booted, *receiver.eids, *receiver.lan_hosts)


@pytest.mark.slow
async def test_the_first_connection_of_a_masqueraded_guest_survives_tunnel_setup(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, 5) as bed:
        bed.a1.namespace.run("sh", "-ec", MASQUERADED_GUEST, bed.a1.lan.name)
        for _ in range(3):
            await transfer(bed.a1.lan, bed.a2.namespace, bed.a2.eids[0], megabytes=2)
            await eventually(lambda: is_up(bed.a1.namespace, bed.a2.eids[0]), "the tunnel is up")
            forget(bed.a1, bed.a2)


def divert(agent: AgentHost, *priority: str) -> None:
    """Route everything to the uplink by a new rule; without a priority it comes first."""
    for family in ("-4", "-6"):
        agent.namespace.ip(family, "route", "replace", "default", "dev", agent.port, "table", "52")
        agent.namespace.ip(family, "rule", "add", *priority, "lookup", "52")


def problems(agent: AgentHost) -> str:
    return "; ".join(problem["what"] for problem in agent.status()["problems"])


@pytest.mark.guarantee
@pytest.mark.slow
async def test_packets_for_the_overlay_leave_by_no_other_interface(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        agent = bed.a1
        host = agent.namespace
        targets = (*bed.a2.eids, "10.66.9.9", "fd66::99")
        witness = f"""table inet test {{
            counter left {{}}
            chain last {{
                type filter hook postrouting priority 2000000
                oifname "{agent.port}" udp dport {PORT} counter name left
            }}
        }}"""
        host.run("nft", witness)

        def leaks() -> int:
            for target in targets:
                send(host, target)
                send(agent.lan, target)
            return counted(host, "left")

        def is_routed() -> bool:
            return all(f"dev {agent.data} " in host.ip("route", "get", eid) for eid in targets)

        divert(agent)  # as wg-quick does
        assert leaks() == 0
        await eventually(is_routed, "our rules are in front again")
        await contact(bed)

        divert(agent, "priority", "1")  # There is no room in front of this rule.
        await eventually(lambda: f"routes them to {agent.port}" in problems(agent), "a problem")
        assert leaks() == 0
        for family in ("-4", "-6"):
            host.ip(family, "rule", "delete", "priority", "1")
        await eventually(lambda: not problems(agent), "no problem")

        await asyncio.to_thread(agent.terminate)
        host.ip("link", "delete", agent.data)
        assert leaks() == 0
        await asyncio.to_thread(agent.ask, "down", "--config", str(agent.config))
        assert leaks() > 0, "the witness sees packets that nothing stops"


@pytest.mark.slow
async def test_a_kernel_without_tproxy_loses_only_the_dns_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nft = tmp_path / "bin" / "nft"
    nft.parent.mkdir()
    nft.write_text(NFT_WITHOUT_TPROXY.format(nft=shutil.which("nft")))
    nft.chmod(0o755)
    monkeypatch.setenv("PATH", str(nft.parent), prepend=os.pathsep)
    async with fleet(tmp_path, 0) as bed:
        await contact(bed)
        await eventually(lambda: is_up(bed.a1.namespace, *bed.a2.eids), "the tunnel is in use")
        await eventually(lambda: "nft_tproxy" in problems(bed.a1), "the module is named")
        assert len(bed.a1.status()["problems"]) == 1
