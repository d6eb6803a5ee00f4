"""Hosts behind real NATs lose no first packet, and use a direct path if one exists."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager

import pytest
from pyroute2 import Conntrack

from support.lab import Lab, running_lab
from support.lanes import drill
from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint, relay_prefix
from wgmap.wg.keys import PublicKey
from wgmap_chaos.faults import nats
from wgmap_chaos.faults.reconfigure import reconfigure
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.workloads import nat_paths
from wgmap_chaos.workloads.nat_paths import flowing, handshake, steady, tunnel, wait_for_path

pytestmark = [pytest.mark.netns, pytest.mark.three_servers]
# No NAT that keeps ports has two residents. Whichever started second would get another port, and
# lose it in ``expire_probes``, so its later paths would depend on the order of events.
NATS = ("a2=keep", "a3=change", "a4,a8=symmetric", "a5=cgnat", "a6=firewall", "a7=keep")
NONE, KEEP, CHANGE, SYMMETRIC, CGNAT, FIREWALL, VISITED, NEIGHBOUR = range(8)
DATA_PORT = 51820
CONTROL_PORT = 51822
MEGABYTE = 1 << 20
DIRECT_PAIRS = [(NONE, KEEP), (NONE, SYMMETRIC), (CGNAT, FIREWALL), (SYMMETRIC, NEIGHBOUR)]


@pytest.fixture(scope="module")
def small_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """One server, and the fewest NATs that give both a direct and a relayed pair."""
    options = "--servers=1", "--agents=3", "--nat=a1=keep", "--nat=a2=change", "--nat=a3=symmetric"
    with running_lab(tmp_path_factory.mktemp("nats"), "--patient", *options) as lab:
        yield lab


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = [part for nat in NATS for part in ("--nat", nat)]
    directory = tmp_path_factory.mktemp("nat")
    with running_lab(directory, "--servers=3", "--agents=8", "--patient", *options) as lab:
        yield lab


def lost(lab: Lab, source: AgentEntry, target: AgentEntry, *options: str) -> int:
    """Send ten pings 50 ms apart, and return how many were not answered.

    Each has its own process, because one ping stops listening soon after its last request.
    """
    ping = f"ping -c1 -W20 {' '.join(options)} {target.eids[0]}"
    script = f"for _ in $(seq 10); do {ping} & sleep 0.05; done; wait"
    output = lab.run(source.netns, "sh", "-c", script, timeout_s=TIMEOUT_S)
    return 10 - output.count(" 1 received")


def expire_probes(lab: Lab) -> None:
    """Make the NATs forget the probes of their hosts, as they do after half a minute.

    Until then a visitor's data port clashes with a resident's at the servers, but not at peers.
    Linux then shows them different ports, like a symmetric NAT, and only the relay may work.
    """
    for router in lab.plan.routers:
        with Namespace(router.netns).entered(), Conntrack() as conntrack:
            for entry in list(conntrack.dump_entries()):
                flow = entry.tuple_orig
                if flow.dport == CONTROL_PORT and flow.sport == DATA_PORT:
                    conntrack.entry("del", tuple_orig=flow)


def counter(lab: Lab, agent: AgentEntry, name: str) -> int:
    return int(lab.agent_status(agent)["counters"].get(name, 0))


async def assert_first_packets_arrive(
    lab: Lab, source: AgentEntry, target: AgentEntry, expected: str, delay_ms: int
) -> None:
    """Make a first contact from each end, and wait for the expected path."""
    with lab.underlay(delay_ms=delay_ms):
        for first, second in ((source, target), (target, source)):
            lab.forget(first, second)
            assert lost(lab, first, second) == 0
            await wait_for_path(first, second, expected)


@pytest.mark.parametrize("delay_ms", [20, *drill(0)])
@pytest.mark.parametrize(
    ("caller", "other", "path"), [("a1", "a2", "direct"), ("a3", "a1", "relay")]
)
async def test_direct_and_relayed_paths_work_from_the_first_packet_on(
    small_lab: Lab, caller: str, other: str, path: str, delay_ms: int
) -> None:
    ends = small_lab.agent(caller), small_lab.agent(other)
    await assert_first_packets_arrive(small_lab, *ends, path, delay_ms)


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [20, *drill(0)])
@pytest.mark.parametrize(("caller", "other"), DIRECT_PAIRS)
async def test_every_pair_of_hosts_behind_nats_connects_without_losing_the_first_packet(
    lab: Lab, caller: int, other: int, delay_ms: int
) -> None:
    ends = lab.file.agents[caller], lab.file.agents[other]
    await assert_first_packets_arrive(lab, *ends, "direct", delay_ms)


async def test_relayed_packets_stay_within_the_relay_paths_mtu(small_lab: Lab) -> None:
    lab = small_lab
    target, _, source = lab.file.agents
    assert lost(lab, source, target) == 0
    await wait_for_path(source, target, "relay")
    lab.settle()
    assert lost(lab, source, target, "-s", str(1280 - 28), "-M", "do") == 0
    refused = lab.run(
        source.netns, "ping", "-c1", "-s1260", "-Mdo", str(target.eids[0]), check=False
    )
    assert "+1 errors" in refused, "the route knows it"


# The tests below assert that the session survives. The gaps in traffic are asserted in
# tests/sim/agent/test_nat.py.


@pytest.mark.slow
@pytest.mark.parametrize(("source", "target"), [(CHANGE, KEEP), (KEEP, NONE)])
async def test_a_session_survives_a_nat_that_changes(lab: Lab, source: int, target: int) -> None:
    """Also if the host behind it only answers, and so never has unanswered packets."""
    caller = lab.file.agents[source]
    other = lab.file.agents[target]
    router = nats.outermost(lab, lab.file.agents[KEEP].name)
    lab.forget(caller, other)
    with lab.underlay(delay_ms=20):
        async with flowing(caller, other) as record:
            before = handshake(caller, other)
            async with nats.renumbered(router):
                await steady(record)
                await wait_for_path(caller, other, "direct")
            await steady(record)
            await wait_for_path(caller, other, "direct")
            assert handshake(caller, other) == before


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [20, *drill(0)])
@pytest.mark.parametrize(
    ("visits", "away"),
    [({"a2": "a4"}, "relay"), ({"a2": "a5", "a3": "a7"}, "direct")],
    ids=["to a phone", "double jump"],
)
async def test_hosts_move_to_other_nats_and_back(
    lab: Lab, visits: dict[str, str], away: str, delay_ms: int
) -> None:
    caller = lab.file.agents[CHANGE]
    other = lab.file.agents[KEEP]
    lab.forget(caller, other)
    with lab.underlay(delay_ms=delay_ms):
        async with flowing(caller, other) as record:
            before = handshake(caller, other)
            moves = counter(lab, other, "tunnel_event_moved")
            await asyncio.to_thread(expire_probes, lab)
            async with nats.visiting(lab, visits):
                await steady(record)
                await wait_for_path(caller, other, away)
            await steady(record)
            await wait_for_path(caller, other, "direct")
            assert handshake(caller, other) == before
    assert counter(lab, other, "tunnel_event_moved") >= moves + 2, "the agent noticed both moves"


class Transfer:
    """A TCP connection whose data is compared at the far end."""

    def __init__(self, sender: socket.socket, receiver: socket.socket) -> None:
        self._sender = sender
        self._receiver = receiver

    async def carry(self, size: int) -> None:
        loop = asyncio.get_running_loop()
        data = os.urandom(size)
        received = bytearray()
        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
            tasks.create_task(loop.sock_sendall(self._sender, data))
            while len(received) < size:
                received += await loop.sock_recv(self._receiver, size)
        assert received == data


@asynccontextmanager
async def connected(source: AgentEntry, target: AgentEntry) -> AsyncIterator[Transfer]:
    loop = asyncio.get_running_loop()
    tcp = (socket.AF_INET, socket.SOCK_STREAM)
    with socket_in(target.netns, *tcp) as listener, socket_in(source.netns, *tcp) as sender:
        listener.bind((str(target.eids[0]), 0))
        listener.listen()
        await loop.sock_connect(sender, listener.getsockname())
        with (await loop.sock_accept(listener))[0] as receiver:
            yield Transfer(sender, receiver)


def control_bytes(lab: Lab, agent: AgentEntry) -> int:
    """Count the bytes that an agent has received and sent through its control tunnels."""
    lines = lab.run(agent.netns, "wg", "show", agent.control_interface, "transfer").splitlines()
    return sum(int(number) for line in lines for number in line.split()[1:])


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [0, 20])
async def test_a_tcp_transfer_goes_from_the_relay_to_a_direct_path(lab: Lab, delay_ms: int) -> None:
    # Nobody visits this NAT. The others may still hold the data port for a visitor.
    caller = lab.file.agents[KEEP]
    other = lab.file.agents[FIREWALL]
    lab.forget(caller, other)
    with lab.underlay(delay_ms=delay_ms), ExitStack() as blocked:
        blocked.enter_context(lab.only_port(caller.netns, 51822))
        async with connected(caller, other) as transfer:
            await wait_for_path(caller, other, "relay")
            before = handshake(caller, other)
            relayed = control_bytes(lab, caller)
            await transfer.carry(MEGABYTE)
            assert control_bytes(lab, caller) - relayed > MEGABYTE
            blocked.close()
            direct = asyncio.create_task(wait_for_path(caller, other, "direct"))
            while not direct.done():
                await transfer.carry(MEGABYTE)
            await direct
            relayed = control_bytes(lab, caller)
            await transfer.carry(MEGABYTE)
            # The count includes lookups, probes, and packets that were on their way to the relay.
            assert control_bytes(lab, caller) - relayed < MEGABYTE / 10
            assert handshake(caller, other) == before


@pytest.mark.slow
async def test_a_relayed_flow_survives_its_agent_and_its_server(lab: Lab) -> None:
    caller = lab.file.agents[SYMMETRIC]
    other = lab.file.agents[VISITED]

    def relays(server: ServerEntry, endpoint: Endpoint) -> bool:
        key = lab.run(server.netns, "wg", "show", server.control_interface, "public-key")
        return endpoint.address in relay_prefix(PublicKey.parse(key.strip()))

    async with flowing(caller, other) as record:
        await reconfigure(lab, [caller.name])
        await steady(record)
        assert set(range(max(record.returned) - nat_paths.STEADY)) <= record.returned.keys()
        endpoint = Endpoint.parse(tunnel(caller, other)["endpoint"])
        [server] = (server for server in lab.file.servers if relays(server, endpoint))
        with lab.only_port(server.netns, 51821):  # the mesh
            await steady(record)
    assert counter(lab, caller, "tunnel_event_lost") == 0, "the session moved to another relay"
