"""The lab's barrier returns only when a contact or a change has had its effect everywhere."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from support.lab import Lab, running_lab
from support.lanes import drill
from support.netns import Namespace, paused
from support.overlay import is_up
from wgmap_chaos.faults.packet_loss import losing, notifications

pytestmark = [pytest.mark.netns, pytest.mark.slow]
STALL_S = 2.5  # Responders report every second, so a barrier that ignores a stall ends sooner.


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = "--servers=2", "--agents=2", "--patient"
    with running_lab(tmp_path_factory.mktemp("settle"), *options) as running:
        yield running


@pytest.mark.parametrize("delay_ms", [*drill(0), 100])
def test_after_a_ping_the_tunnel_is_up_at_both_ends(lab: Lab, delay_ms: int) -> None:
    """The reply comes before the handshake has ended."""
    source, target = lab.file.agents
    with lab.underlay(delay_ms=delay_ms):
        for _ in range(3):
            lab.forget(source, target)
            assert lab.ping(source, target) is not None
            lab.settle()
            assert is_up(Namespace(source.netns), *map(str, target.eids))
            assert is_up(Namespace(target.netns), *map(str, source.eids))


@pytest.mark.parametrize("role", ["replica", "responder"])
def test_the_barrier_waits_for_a_process_that_stalls(lab: Lab, role: str) -> None:
    term = lab.status()["term"]
    with ThreadPoolExecutor() as pool:
        with paused(*lab.pids("ms2", [role])):
            if role == "responder":  # Without the replica there is no quorum.
                lab.wgmap("peer", "set", "a1", "--tag", "changed")
            settling = pool.submit(lab.settle)
            assert not wait([settling], STALL_S).done
        settling.result()
    assert lab.status()["term"] == term, "a patient leader outlasts the stall"


def test_the_barrier_waits_for_a_notification_that_is_lost(lab: Lab) -> None:
    source, target = lab.file.agents
    assert lab.ping(source, target) is not None
    lab.settle()
    with ThreadPoolExecutor() as pool:
        with losing(*notifications(source)):
            lab.wgmap("peer", "set", target.name, "--name", "renamed")
            settling = pool.submit(lab.settle)
            assert not wait([settling], STALL_S).done
        settling.result()
    assert [peer["name"] for peer in lab.agent_status(source)["peers"]] == ["renamed"]
