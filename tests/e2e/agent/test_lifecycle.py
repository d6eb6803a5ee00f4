"""A real agent is killed, restarted, moved and taken down while traffic flows."""

import asyncio
import json
import subprocess
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from support.backends import interface_indexes
from support.builders.host_files import write_files
from support.flows import exchange, flow
from support.lanes import drill
from support.netns import WIREGUARD_SOCKETS
from support.overlay import is_up
from support.processes.agents import PROGRAM, AgentHost
from support.processes.fleet import Fleet, fleet, keeps_flowing
from support.waiting import TIMEOUT_S, eventually
from wgmap.clock import now
from wgmap_chaos.workloads.flow import FlowRecord

pytestmark = pytest.mark.netns


async def contact(bed: Fleet) -> None:
    """Set up the tunnel for both families, and wait until both kernels route into it."""
    for target in bed.a2.eids:
        assert (await exchange(bed.a1.namespace, bed.a2.namespace, target, 5)).lost == []
    await eventually(lambda: leads_to(bed.a1, bed.a2) and leads_to(bed.a2, bed.a1))


def leads_to(agent: AgentHost, other: AgentHost) -> bool:
    """Return whether an agent's kernel sends packets to both EIDs of the other into the tunnel."""
    return is_up(agent.namespace, *other.eids)


def states(agent: AgentHost) -> list[str]:
    return [peer["state"] for peer in agent.status()["peers"]]


def wireguard_indexes(bed: Fleet) -> list[list[int]]:
    return [interface_indexes(host.namespace, host.control, host.data) for host in (bed.a1, bed.a2)]


def flow_to_two(bed: Fleet, family: int = 0) -> AbstractAsyncContextManager[FlowRecord]:
    return flow(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[family])


@pytest.mark.parametrize("family", [0, *drill(1)], ids=["ipv4", "ipv6"])
async def test_killing_the_agent_loses_no_packet_and_a_new_agent_adopts_the_tunnels(
    tmp_path: Path, family: int
) -> None:
    async with fleet(tmp_path, 1) as bed:
        await contact(bed)
        before = wireguard_indexes(bed)
        async with flow_to_two(bed, family) as killed:
            bed.a1.kill()
            bed.a2.kill()
            await keeps_flowing(killed, 100)
        assert killed.lost == []
        async with flow_to_two(bed, family) as restarted:
            await asyncio.gather(*(asyncio.to_thread(a.start) for a in (bed.a1, bed.a2)))
            await eventually(lambda: states(bed.a1) == ["up"])
        assert restarted.lost == []
        assert wireguard_indexes(bed) == before
        [peer] = bed.a1.status()["peers"]
        assert set(peer["eids"]) == {str(prefix) for prefix in bed.a2.prefixes}
        assert not bed.a1.counter("handshake_resets_data")
        assert not bed.a1.counter("handshake_resets_alone")


@pytest.mark.slow
@pytest.mark.parametrize("family", [1, *drill(0)], ids=["ipv6", "ipv4"])
async def test_an_upgrade_loses_no_packet(tmp_path: Path, family: int) -> None:
    """Each agent is stopped with SIGTERM and started again, under 100 packets per second."""
    async with fleet(tmp_path, 0) as bed:
        await contact(bed)
        async with flow_to_two(bed, family) as upgraded:
            for agent in (bed.a1, bed.a2):
                assert await asyncio.to_thread(agent.terminate) == 0
                assert not agent.socket.exists()
                await asyncio.to_thread(agent.start)
            await keeps_flowing(upgraded)
        assert upgraded.lost == []
        assert upgraded.refused == 0


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False], ids=["running", "dead"])
async def test_down_removes_all_of_the_agents_kernel_state_and_nothing_else(
    tmp_path: Path, running: bool
) -> None:
    async with fleet(tmp_path, 0) as bed:
        await contact(bed)
        a1 = bed.a1
        if not running:
            a1.kill()
        for _ in range(2):
            await asyncio.to_thread(a1.ask, "down", "--config", str(a1.config))
            links = a1.namespace.ip("-o", "link")
            assert not [name for name in a1.interfaces if name in links]
            assert not [n for n in a1.interfaces if (WIREGUARD_SOCKETS / f"{n}.sock").exists()]
            assert a1.carriers() == set()
            for family in ("-4", "-6"):
                assert "proto 87" not in a1.namespace.ip(family, "route", "show", "table", "all")
                assert "proto 87" not in a1.namespace.ip(family, "rule")
            assert a1.namespace.run("nft", "list", "tables") == ""
            assert not a1.socket.exists()
        assert a1.port in a1.namespace.ip("-o", "link")
        assert "10.77.1.0/24" in a1.namespace.ip("route")
        await asyncio.to_thread(a1.start)  # its keys are still there
        await contact(bed)


@pytest.mark.slow
async def test_a_second_agent_is_refused(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        first = bed.a1.process
        second = bed.a1.spawn()
        assert await asyncio.to_thread(second.wait, TIMEOUT_S) == 1
        assert first is not None
        text = bed.a1.logs[-1].read_text().strip()
        assert text.count("\n") == 0
        assert "in use by another wgmap-agent" in text
        bed.a1.process = first
        assert bed.a1.registered()


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_change_of_address_is_registered_and_the_flow_continues(tmp_path: Path) -> None:
    async with fleet(tmp_path, 10) as bed:
        await contact(bed)
        a1 = bed.a1
        peer = a1.control_address
        assert bed.server.locators(peer) == set(a1.underlay)
        async with flow(a1.namespace, bed.a2.namespace, bed.a2.eids[0], late_s=0) as moved:
            a1.namespace.ip("addr", "del", f"{a1.underlay[0]}/24", "dev", a1.port)
            a1.namespace.ip("addr", "add", "192.0.2.99/24", "dev", a1.port)
            await eventually(lambda: "192.0.2.99" in bed.server.locators(peer), "registered")
            await keeps_flowing(moved)
        assert bed.server.locators(peer) == {"192.0.2.99", a1.underlay[1]}
        # The agent reacted to the change itself, before either end gave the session up.
        assert a1.counter("tunnel_event_moved") >= 1
        assert [agent.counter("tunnel_event_lost") for agent in bed.agents] == [0, 0]
        back = await exchange(bed.a2.namespace, a1.namespace, a1.eids[0], 10)
        assert back.lost == []


@pytest.mark.slow
async def test_the_agents_commands_give_their_documented_output(tmp_path: Path) -> None:
    began = now()
    async with fleet(tmp_path, 0) as bed:
        await contact(bed)
        a1 = bed.a1
        a2 = bed.a2
        await eventually(lambda: states(a1) == ["up"])  # It needs a device dump.
        status = json.loads(a1.ask("status", "--json"))
        assert set(status) == {
            "name",
            "eids",
            "version",
            "registered",
            "servers",
            "peers",
            "counters",
            "problems",
            "histograms",
            "notes",
            "group",
            "gateway",
            "exit_node",
            "settled",
            "signed",
            "certificate",
            "tenant",
        }
        assert [set(server) for server in status["servers"]] == [
            {"name", "control", "rtt_ms", "last_response_s", "preferred", "transport", "tls_error"}
        ]
        [peer] = status["peers"]
        assert set(peer) == {
            "key",
            "eids",
            "endpoint",
            "path",
            "last_handshake_s",
            "resets_alone",
            "kind",
            "rx",
            "tx",
            "state",
            "name",
            "signed",
        }
        assert 0 <= peer["last_handshake_s"] <= now() - began
        text = await asyncio.to_thread(a1.ask, "status", "--all")
        assert "peer: " in text
        assert f"allowed ips: 10.77.2.0/24, {a2.eids[0]}/32" in text
        answer = json.loads(await asyncio.to_thread(a1.ask, "resolve", a2.eids[1], "--json"))
        assert answer["found"]
        assert answer["authoritative"]
        assert answer["key"] == peer["key"]
        assert answer["eid"] == f"{a2.eids[1]}/128"
        assert {endpoint["address"] for endpoint in answer["endpoints"]} == set(a2.underlay)
        missing = await asyncio.to_thread(a1.ask, "resolve", "10.66.9.9", "--json", check=False)
        assert not json.loads(missing)["found"]
        trace = await asyncio.to_thread(a1.ask, "trace", a2.eids[0])
        assert "STOP" not in trace
        assert "ok   tunnel: up" in trace


def test_an_invalid_configuration_prints_one_line_and_exits_with_code_2(tmp_path: Path) -> None:
    config = write_files(tmp_path, agent={"nam": 1})
    done = subprocess.run(
        [str(PROGRAM), "run", "--config", str(config)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert str(config) in done.stderr
