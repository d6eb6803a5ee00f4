"""A benchmark's simulated host repeats a registration at a fixed interval, without a backoff."""

from ipaddress import IPv4Address

from support.sim.agents.crowd import SimulatedCrowd
from support.sim.agents.lab import Lab


def test_an_unanswered_registration_is_repeated_at_the_chosen_interval() -> None:
    lab = Lab(delay=0.005, agents=0)
    crowd = SimulatedCrowd(lab)
    crowd.environment.registration_retry_s = 0.1
    host = crowd.add(1, IPv4Address("198.18.0.1"))
    host.start(lab.now)
    lab.wait_until(lambda: host.is_settled, 30.0)
    lab.servers[0].die()
    crowd.environment.counters.clear()
    host.register(lab.now, only="ms1")
    lab.run(1.95)
    assert crowd.environment.counters["registration_sent"] == 20
