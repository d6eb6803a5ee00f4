"""Plays the random scenario of one seed."""

from support.sim.scenario import checks
from support.sim.scenario.actions import heal, possible_actions
from support.sim.scenario.site import Site

# A later step often repairs the harm of an earlier one, so short rounds find more than a long one.
ROUNDS = 4
STEPS = 10  # in a round
PAUSES_S = 0.0, 0.001, 0.02, 0.05, 0.1, 0.3, 1.0, 1.0, 4.0, 10.0
HEALING_S = 60.0  # from the end of the faults until the traffic is judged, as in chaos runs


def play(seed: int) -> None:
    """Play rounds of random actions. After each, end the faults and judge the result.

    Raises AssertionError, or the exception of a bug, with the seed and the actions as a note.
    """
    story = [f"To replay: make test-long SUITE=simulation ARGS='--seed {seed} --minutes 0'"]
    try:
        site = Site(seed)
        for _ in range(ROUNDS):
            _play_round(site, story)
        checks.check_quiet(site)
    except Exception as error:
        error.add_note("\n".join(story))
        raise


def _play_round(site: Site, story: list[str]) -> None:
    lab = site.lab
    for _ in range(STEPS):
        lab.run(site.rng.choice(PAUSES_S))
        action = site.rng.choice(possible_actions(site))
        host = site.rng.choice([each for each in lab.hosts if each not in site.revoked])
        story.append(f"{lab.now:8.3f} {action.__name__}")  # first, since the action may raise
        story[-1] += f": {action(site, host)}"
        checks.check_tenants_apart(site)
    heal(site)
    story.append(f"{lab.now:8.3f} the faults end")
    lab.run(HEALING_S)
    checks.check_thieves(site)
    checks.check_mappings(site)
    checks.check_tunnels(site)
    checks.check_gateways(site)
    checks.check_traffic(site)
    checks.check_device_traffic(site)
    checks.check_tenants_apart(site)
