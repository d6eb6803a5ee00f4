"""The key exchange between agents fits real WireGuard: both interfaces get its preshared key.

Lost messages, and all times, are tested in the simulator.
"""

import asyncio
import base64
from collections.abc import Iterator

import pytest

from support.flows import exchange, flow
from support.lab import Lab, running_lab
from support.lanes import slow
from support.netns import Namespace
from support.processes.reconfigure import reconfigured, restart
from support.processes.tunnel_keys import connect, exchanges, wait_for_exchanges, wait_for_tunnel
from support.shared_lab import ONE_SERVER
from support.waiting import eventually, wait_until
from wgmap_chaos.checkers import hybrid_sessions
from wgmap_chaos.checkers.result import Result, Verdict
from wgmap_chaos.faults.agents import rotate_key
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_chaos.history.history import History
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.topology import DATA_PORT
from wgmap_chaos.workloads import nat_paths, preshared_keys, sessions
from wgmap_chaos.workloads.background import running

pytestmark = pytest.mark.netns
REFUSAL = "its agent offers none"
NOT_WIREGUARD = "meta l4proto udp @th,64,8 > 4"  # Its messages have the types 1 to 4.
RELAYED = f"udp dport {DATA_PORT}"  # on the control interface


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("lab"), *ONE_SERVER, "--agents=2") as started:
        yield started


async def judge_sessions(lab: Lab, kind: str) -> Result:
    """Make a first contact, and return what the checker of chaos says about its session."""
    source, target = lab.file.agents
    await asyncio.to_thread(connect, lab, source, target, kind)
    history = History()
    async with running(sessions.observe([source, target], history.add)):
        await eventually(lambda: len({each.agent for each in history.sessions}) == 2, "both ends")
    return hybrid_sessions.check(history)


def places_with(lab: Lab, secret: bytes) -> list[str]:
    """Return the lab's logs, state files and agents' statuses that have a secret in any form."""
    forms = secret, secret.hex().encode(), base64.b64encode(secret), repr(secret)[2:-1].encode()
    directories = lab.paths.logs, *(host.state_dir for host in lab.file.members)
    files = [path for directory in directories for path in directory.rglob("*") if path.is_file()]
    contents = {str(path): path.read_bytes() for path in files}
    contents |= {agent.name: str(lab.agent_status(agent)).encode() for agent in lab.file.agents}
    return [place for place, content in contents.items() if any(form in content for form in forms)]


@pytest.mark.parametrize("delay_ms", [20, *slow(0)])
async def test_a_tunnel_gets_a_secret_key_that_a_restart_and_a_rotation_renew(
    lab: Lab, delay_ms: int
) -> None:
    source, target = lab.file.agents
    with lab.underlay(delay_ms=delay_ms):
        first_key = connect(lab, source, target, "hybrid")

        restart(lab, [source.name, target.name])
        assert lab.ping(source, target) is not None
        for agent in (source, target):
            wait_for_exchanges(lab, agent, 1)
            assert not lab.agent_status(agent)["counters"].get("tunnel_setup_started")
        renewed_key = wait_for_tunnel(source, target, "hybrid")

        ends = Namespace(source.netns), Namespace(target.netns)
        async with flow(*ends, str(target.eids[0])) as record:
            await nat_paths.steady(record)
            before = exchanges(lab, source)
            async with rotate_key(lab, target.name):
                await nat_paths.steady(record)
            await asyncio.to_thread(wait_for_exchanges, lab, source, before + 1)
            second_key = await asyncio.to_thread(wait_for_tunnel, source, target, "hybrid")
            await nat_paths.steady(record)
        assert record.lost == []
        assert first_key != renewed_key != second_key

    for key in (first_key, renewed_key, second_key):
        assert key is not None
        assert places_with(lab, key.secret) == []
    assert places_with(lab, preshared_keys.read(source).public_key), "a leak would be found"


@pytest.mark.slow
def test_a_peer_with_off_gets_a_classical_tunnel_and_none_from_a_host_that_requires_more(
    lab: Lab,
) -> None:
    strict, classical = lab.file.agents

    def problems(agent: AgentEntry) -> str:
        return str(lab.agent_status(agent)["problems"])

    with reconfigured(lab, [classical], agent={"post_quantum": "off"}):
        assert connect(lab, strict, classical, "classical") is None

        with reconfigured(lab, [strict], agent={"post_quantum": "required"}):
            lab.forget(strict, classical)
            assert lab.ping(strict, classical, wait_s=3) is None
            assert lab.ping(classical, strict, wait_s=3) is None
            wait_until(lambda: REFUSAL in problems(strict), lambda: problems(strict))
            handshakes = lab.run(
                strict.netns, "wg", "show", strict.data_interface, "latest-handshakes"
            )
            assert set(handshakes.split()[1::2]) <= {"0"}


@pytest.mark.slow
async def test_the_checker_of_chaos_finds_a_classical_session_between_real_agents(lab: Lab) -> None:
    """An agent with "off" plants that session, since the checker takes all agents for "on"."""
    assert (await judge_sessions(lab, "hybrid")).word is Verdict.HELD

    with reconfigured(lab, lab.file.agents[:1], agent={"post_quantum": "off"}):
        result = await judge_sessions(lab, "classical")
    assert set(result.broken) == {
        "a1 has a session with a2 without a preshared key",
        "a2 has a session with a1 without a preshared key",
    }


@pytest.mark.slow
@pytest.mark.parametrize("is_from_lower_key", [True, False])
async def test_where_only_wireguard_passes_the_exchange_is_relayed_and_the_tunnel_is_direct(
    lab: Lab, is_from_lower_key: bool
) -> None:
    agents = sorted(lab.file.agents, key=lambda agent: preshared_keys.read(agent).public_key)
    source, target = agents if is_from_lower_key else reversed(agents)
    filters = [Loss(each.netns, each.underlay_port, NOT_WIREGUARD, ALL_PACKETS) for each in agents]
    relay = [Loss(each.netns, each.control_interface, RELAYED, ALL_PACKETS) for each in agents]
    with lab.underlay(delay_ms=20), losing(*filters):
        connect(lab, source, target, "hybrid")
        await nat_paths.wait_for_path(source, target, "direct")
        with losing(*relay):
            ends = Namespace(source.netns), Namespace(target.netns)
            assert (await exchange(*ends, str(target.eids[0]), 100)).lost == []
