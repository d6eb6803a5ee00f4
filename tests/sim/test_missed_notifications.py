"""The deaf host of chaos: it misses a peer's change, and has the new mapping after its check."""

from ipaddress import IPv4Address

from support.sim.agents.crowd import SimulatedCrowd
from support.sim.agents.lab import Lab
from wgmap_agent.core.nonces import Purpose
from wgmap_chaos.crowd.identity import EndpointKind


def test_a_host_that_loses_the_notifications_of_a_change_has_it_after_its_next_check() -> None:
    lab = Lab(delay=0.005, agents=0)
    crowd = SimulatedCrowd(lab)
    deaf, peer = (
        crowd.add(number, IPv4Address("198.18.0.0") + number, kind=EndpointKind.NUMBERED)
        for number in (1, 2)
    )

    def held_number() -> int:
        mapping = deaf.mapping_of(peer.identity)
        assert mapping is not None
        return mapping.endpoints[0].port

    deaf.is_deaf = True
    deaf.start(lab.now)
    peer.start(lab.now)
    lab.run(5.0)
    deaf.look_up(lab.now, peer.identity.eids[0], Purpose.CONTACT)
    lab.run(5.0)
    peer.register(lab.now)
    lab.run(5.0)
    assert (held_number(), peer.number) == (1, 2)
    deaf.check(lab.now)
    lab.run(1.0)
    assert held_number() == 2
