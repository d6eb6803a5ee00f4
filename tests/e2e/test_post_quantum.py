"""The key exchange between agents fits real WireGuard: both interfaces get its preshared key.

Lost messages, and all times, are tested in the simulator.
"""

import asyncio
import base64
from collections.abc import Iterator

import pytest

from support.flows import flow
from support.lab import Lab, running_lab
from support.lanes import slow
from support.netns import Namespace
from support.processes.reconfigure import reconfigured, restart
from support.shared_lab import ONE_SERVER
from support.waiting import wait_until
from wgmap.wg.keys import PresharedKey
from wgmap_chaos.faults.agents import rotate_key
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads import nat_paths, preshared_keys

pytestmark = pytest.mark.netns
REFUSAL = "its agent offers none"


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("lab"), *ONE_SERVER, "--agents=2") as running:
        yield running


def wait_for_tunnel(lab: Lab, kind: str) -> PresharedKey | None:
    """Wait until both agents report a tunnel of this kind, and return their common key."""
    first, second = lab.file.agents

    def kinds() -> list[str | None]:
        return [nat_paths.tunnel(*ends).get("kind") for ends in ((first, second), (second, first))]

    lab.settle()
    wait_until(lambda: kinds() == [kind, kind], lambda: f"a {kind} tunnel: {kinds()}")
    first_end, second_end = map(preshared_keys.read, (first, second))
    key = first_end.keys[second_end.public_key]
    assert key == second_end.keys[first_end.public_key]
    assert (key is not None) == (kind == "hybrid")
    return key


def connect(lab: Lab, kind: str) -> PresharedKey | None:
    """Make a first contact with a single packet, and return the preshared key of its tunnel."""
    source, target = lab.file.agents
    lab.forget(source, target)
    assert lab.ping(source, target) is not None, "the first packet is answered"
    return wait_for_tunnel(lab, kind)


def places_with(lab: Lab, secret: bytes) -> list[str]:
    """Return the lab's logs, state files and agents' statuses that have a secret in any form."""
    forms = secret, secret.hex().encode(), base64.b64encode(secret), repr(secret)[2:-1].encode()
    directories = lab.paths.logs, *(host.state_dir for host in lab.file.members)
    files = [path for directory in directories for path in directory.rglob("*") if path.is_file()]
    contents = {str(path): path.read_bytes() for path in files}
    contents |= {agent.name: str(lab.agent_status(agent)).encode() for agent in lab.file.agents}
    return [place for place, content in contents.items() if any(form in content for form in forms)]


@pytest.mark.parametrize("delay_ms", [20, *slow(0)])
async def test_a_tunnel_gets_a_secret_key_that_a_restart_keeps_and_a_rotation_renews(
    lab: Lab, delay_ms: int
) -> None:
    source, target = lab.file.agents
    with lab.underlay(delay_ms=delay_ms):
        first_key = connect(lab, "hybrid")

        restart(lab, [source.name, target.name])
        assert lab.ping(source, target) is not None
        assert wait_for_tunnel(lab, "hybrid") == first_key

        ends = Namespace(source.netns), Namespace(target.netns)
        async with flow(*ends, str(target.eids[0])) as record:
            await nat_paths.steady(record)
            async with rotate_key(lab, target.name):
                await nat_paths.steady(record)
            second_key = await asyncio.to_thread(wait_for_tunnel, lab, "hybrid")
            await nat_paths.steady(record)
        assert record.lost == []
        assert second_key != first_key

    for key in (first_key, second_key):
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
        assert connect(lab, "classical") is None

        with reconfigured(lab, [strict], agent={"post_quantum": "required"}):
            lab.forget(strict, classical)
            assert lab.ping(strict, classical, wait_s=3) is None
            assert lab.ping(classical, strict, wait_s=3) is None
            wait_until(lambda: REFUSAL in problems(strict), lambda: problems(strict))
            handshakes = lab.run(
                strict.netns, "wg", "show", strict.data_interface, "latest-handshakes"
            )
            assert set(handshakes.split()[1::2]) <= {"0"}
