"""Functions that choose the servers or agents that a fault hits, for ``fault.against``."""

from random import Random

from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import DEFAULT_TENANT


async def any_server(lab: Lab, rng: Random) -> str:
    """Choose a server at random."""
    return rng.choice(lab.server_names)


async def leader(lab: Lab, _rng: Random) -> str:
    """Wait for a leader and choose it."""
    return await lab.wait_for_leader()


async def follower(lab: Lab, rng: Random) -> str:
    """Wait for a leader and choose another server."""
    current = await lab.wait_for_leader()
    return rng.choice([name for name in lab.server_names if name != current])


async def majority(lab: Lab, rng: Random) -> list[str]:
    """Choose the smallest majority of the servers at random."""
    return rng.sample(lab.server_names, len(lab.server_names) // 2 + 1)


async def all_servers(lab: Lab, _rng: Random) -> list[str]:
    """Choose every server."""
    return lab.server_names


async def shuffled_servers(lab: Lab, rng: Random) -> list[str]:
    """Choose every server, in random order."""
    return rng.sample(lab.server_names, len(lab.server_names))


def process(lab: Lab, rng: Random, server: str, role: str) -> str:
    """Choose one of a server's processes with this role at random, and return its name."""
    return rng.choice(list(lab.processes(server, (role,))))


async def any_agent(lab: Lab, rng: Random) -> str:
    """Choose an agent at random."""
    return rng.choice(lab.agent_names)


async def any_host(lab: Lab, rng: Random) -> str:
    """Choose an agent at random that is no gateway."""
    return rng.choice(_without_gateways(lab, lab.agent_names))


async def unsigned_agent(lab: Lab, rng: Random) -> str:
    """Choose an agent of the default tenant at random."""
    return rng.choice(lab.agents_of(DEFAULT_TENANT))


async def two_hosts(lab: Lab, rng: Random) -> list[str]:
    """Choose two agents of the default tenant at random that are no gateways."""
    return rng.sample(_without_gateways(lab, lab.agents_of(DEFAULT_TENANT)), 2)


async def flow_ends(lab: Lab, rng: Random) -> list[str]:
    """Choose the two ends of the first data flow, in random order."""
    return rng.sample(lab.agent_names[:2], 2)


def _without_gateways(lab: Lab, names: list[str]) -> list[str]:
    plan = lab.plan
    members = {agent.name for agent in plan.agents if plan.is_member(agent)}
    return [name for name in names if name not in members]
