"""Source NAT for containers: which senders behind a host reach the overlay, and as whom."""

import asyncio
import socket
from pathlib import Path

import pytest

from support.flows import PORT
from support.processes.fleet import Fleet, fleet
from support.waiting import TIMEOUT_S, eventually

pytestmark = [pytest.mark.netns, pytest.mark.timeout(120)]
# $0 is the LAN's namespace. Its host gets one more address of each family, outside of the overlay.
FOREIGN = "172.17.0.2", "fd17::2"
ROUTED = "10.77.1.2", "fd88:1::2"
MORE_ADDRESSES = (
    "inner=$(ip -n $0 -o addr show to 10.77.1.2 | cut -d' ' -f2);"
    " ip -n $0 addr add 172.17.0.2/32 dev $inner; ip -n $0 addr add fd17::2/128 dev $inner nodad;"
    " ip route add 172.17.0.2 via 10.77.1.2; ip route add fd17::2 via fd88:1::2"
)


async def first_seen(bed: Fleet, target: str, *sources: str) -> tuple[str, str]:
    """Send from each source in turn; return the first sender to arrive and its apparent address."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    with bed.a2.namespace.entered():
        receiver = socket.socket(family, socket.SOCK_DGRAM)
    with receiver:
        receiver.bind((target, PORT))
        receiver.settimeout(TIMEOUT_S)
        for source in sources:
            with bed.a1.lan.entered(), socket.socket(family, socket.SOCK_DGRAM) as sender:
                sender.bind((source, 0))
                sender.sendto(source.encode(), (target, PORT))
        data, (seen, *_) = await asyncio.to_thread(receiver.recvfrom, 64)
    return data.decode(), seen


async def test_only_foreign_addresses_of_containers_are_translated(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        host = bed.a1.namespace
        host.run("sh", "-ec", MORE_ADDRESSES, bed.a1.lan.name)
        families = list(zip(bed.a2.eids, bed.a1.eids, FOREIGN, ROUTED, strict=True))
        assert "type nat" not in host.run("nft", "list", "chains"), (
            "no container, no connection tracking"
        )
        host.ip("link", "add", "docker0", "type", "bridge")
        await eventually(lambda: "type nat" in host.run("nft", "list", "chains"), "a chain")
        for target, _, foreign, routed in families:  # The LAN is not on that bridge.
            assert await first_seen(bed, target, foreign, routed) == (routed, routed)

        lan = host.ip("-o", "addr", "show", "to", "10.77.1.1").split()[1]
        await asyncio.to_thread(bed.a1.terminate)
        bed.a1.write_config([bed.server], {"tun": {"masquerade": lan}})
        await asyncio.to_thread(bed.a1.start)
        for target, own, foreign, routed in families:
            assert await first_seen(bed, target, foreign) == (foreign, own)
            assert await first_seen(bed, target, routed) == (routed, routed)

        await asyncio.to_thread(bed.a1.ask, "down", "--config", str(bed.a1.config))
        assert host.run("nft", "list", "tables") == ""
