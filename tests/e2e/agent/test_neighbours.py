"""An agent shares its host with containers, other VPNs and local networks.

Firewalls and Docker from their packages are in ``tests/rollout``.
"""

import asyncio
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from support.flows import flow, transfer
from support.lanes import drill
from support.overlay import is_up
from support.processes.fleet import fleet
from support.waiting import eventually
from wgmap_agent.cli.config_file import keep_local
from wgmap_chaos.workloads.flow import FlowRecord

pytestmark = [pytest.mark.netns, pytest.mark.slow]
OTHER_LINK = (
    "ip link add other0 type veth peer name other1; ip link set other0 up; ip link set other1 up"
)


class Neighbour(NamedTuple):
    """A script that prepares the first host; $0 is its uplink, and $1 its LAN's namespace."""

    script: str
    keeps: str = ""  # an address whose packets must still leave by other0
    local: str = ""  # a network that the host's file keeps out of the overlay
    is_hidden: bool = False  # Its owner lets the overlay hide the network.
    is_behind: bool = False  # the sender is in the LAN, and has IPv4 only


NEIGHBOURS = {
    "containers": Neighbour(
        "outer=$(ip -o addr show to 10.77.1.1 | cut -d' ' -f2);"
        " ip link add docker0 up type bridge; ip link set $outer master docker0;"
        " ip addr add 172.17.0.1/16 dev docker0;"
        " ip -n $1 -4 addr flush scope global;"
        " inner=$(ip -n $1 -o addr show to fd88:1::2 | cut -d' ' -f2);"
        " ip -n $1 addr add 172.17.0.2/16 dev $inner;"
        " ip -n $1 route replace default via 172.17.0.1;"
        " nft 'table ip box { chain out { type nat hook postrouting priority 100;"
        " ip saddr 172.17.0.0/16 masquerade; }; }'",
        is_behind=True,
    ),
    "another VPN": Neighbour(
        f"{OTHER_LINK}; ip addr add 100.100.1.1/32 dev other0;"
        " ip route add 100.64.0.0/10 dev other0 table 52; ip rule add lookup 52 priority 5270",
        keeps="100.100.1.2",
    ),
    "in the network that the peer routes": Neighbour(
        f"{OTHER_LINK}; ip addr add 10.77.2.9/24 dev other0",
        keeps="10.77.2.2",
        local="10.77.2.0/24",
    ),
    "a LAN with the peer's address": Neighbour(
        f"{OTHER_LINK}; ip addr add 10.66.2.9/24 dev other0", is_hidden=True
    ),
    "DSL's MTU": Neighbour("ip link set $0 mtu 1492"),
    "a phone's MTU": Neighbour("ip link set $0 mtu 1360"),
    "strict rp_filter": Neighbour("sysctl -w net.ipv4.conf.all.rp_filter=1"),
}
FURTHER = "DSL's MTU", "a phone's MTU", "strict rp_filter"


def has_sent(datagrams: FlowRecord, count: int) -> bool:
    return len(datagrams.sent) >= count


@pytest.mark.guarantee
@pytest.mark.parametrize(
    "name", [*(name for name in NEIGHBOURS if name not in FURTHER), *drill(*FURTHER)]
)
async def test_tunnels_work_beside_other_network_software_which_keeps_its_own_traffic(
    tmp_path: Path, name: str
) -> None:
    neighbour = NEIGHBOURS[name]
    async with fleet(tmp_path, 20) as bed:
        a1 = bed.a1
        a2 = bed.a2
        await asyncio.to_thread(a1.terminate)
        a1.namespace.run("sh", "-ec", neighbour.script, a1.port, a1.lan.name)
        keep_local(a1.config, neighbour.local.split(), keeps_none=neighbour.is_hidden)
        await asyncio.to_thread(a1.start)
        source = a1.lan if neighbour.is_behind else a1.namespace
        targets = a2.eids[:1] if neighbour.is_behind else a2.eids
        for target in targets:
            # The flow and the transfer run in turn, because TCP fills queues until packets are
            # lost.
            async with flow(source, a2.namespace, target) as first:
                await eventually(partial(is_up, a1.namespace, target), "the tunnel is in use")
                await eventually(partial(has_sent, first, len(first.sent) + 10), "more are sent")
            assert first.lost == []
            await transfer(source, a2.namespace, target, megabytes=5)
        for target in a1.eids:
            await transfer(a2.namespace, a1.namespace, target)
        async with flow(source, a2.namespace, targets[0]) as meanwhile:
            await asyncio.to_thread(a1.kill)
            await asyncio.to_thread(a1.start)
        assert meanwhile.lost == []
        assert a1.status()["problems"] == []
        if neighbour.keeps:
            assert "dev other0" in a1.namespace.ip("route", "get", neighbour.keeps)
