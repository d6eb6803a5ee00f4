"""First contacts in a lab: the very first packet is answered.

Its latency is asserted in tests/sim/agent/test_first_contact.py. All programs of this lab have
real starts, which show a missing import.
"""

import itertools
from collections.abc import Iterator

import pytest

from support.lab import Lab, running_lab
from support.lanes import slow
from support.netns import Namespace
from support.overlay import is_up, redirected
from support.shared_lab import ONE_SERVER
from wgmap_chaos.lab.inventory import AgentEntry

pytestmark = [pytest.mark.netns, pytest.mark.real_starts]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("lab"), *ONE_SERVER) as running:
        yield running


@pytest.mark.guarantee
@pytest.mark.parametrize("delay_ms", [20, *slow(0)])
def test_the_first_packet_to_a_peer_without_a_tunnel_is_answered(lab: Lab, delay_ms: int) -> None:
    """A single packet to a peer without a tunnel is answered, for each pair and family."""
    with lab.underlay(delay_ms=delay_ms):
        pairs = itertools.permutations(lab.file.agents, 2)
        for family, (source, target) in itertools.product((0, 1), pairs):
            lab.forget(source, target)
            eid = target.eids[family]
            assert lab.ping(source, target, eid=eid) is not None, f"{source.name} to {eid}"


def test_packets_after_the_first_contact_bypass_the_agent(lab: Lab) -> None:
    """Only the first packet passes through the agent's TUN; later ones bypass it."""
    source, target = lab.file.agents[:2]
    lab.forget(source, target)
    cold = captured(source)
    assert lab.ping(source, target) is not None
    lab.settle()
    assert is_up(Namespace(source.netns), *map(str, target.eids)), "the tunnel is up"
    warm = captured(source)
    assert warm > cold
    for _ in range(5):
        assert lab.ping(source, target) is not None
    assert captured(source) == warm


def captured(agent: AgentEntry) -> int:
    """Count the packets that the kernel sent into the agent's TUN."""
    return redirected(Namespace(agent.netns), agent.tun)
