"""Checks on real hosts that a DNS query for a peer's name begins a tunnel setup."""

from collections.abc import Callable

from support.lab import Lab
from support.waiting import wait_until
from wgmap_chaos.lab.inventory import AgentEntry


def count_name_contacts(lab: Lab, agent: AgentEntry) -> int:
    """Return how many of an agent's DNS queries have begun a contact (a tunnel setup)."""
    return int(lab.agent_status(agent)["counters"].get("lookup_by_name", 0))


def assert_query_sets_up_tunnel(
    lab: Lab, source: AgentEntry, target: AgentEntry, query: Callable[[], object]
) -> None:
    """Make two hosts forget each other; assert that ``query`` alone brings their tunnel up.

    The query is repeated, because none begins a contact after a slow reply of a busy machine.
    """
    lab.forget(source, target)

    def is_up_after_query() -> bool:
        query()
        states = {peer["name"]: peer["state"] for peer in lab.agent_status(source)["peers"]}
        return states.get(target.name) == "up"

    wait_until(is_up_after_query, "the tunnel is up")
