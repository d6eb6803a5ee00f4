"""An agent's device holds few prefixes for a hostile peer, and nothing after its revocation."""

from collections.abc import Iterator

from wgmap_chaos.checkers.notifications import deadline_of
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import DeviceDump, Op, Outcome

MAX_PREFIXES = 128  # the limit of a server's message about one peer


def check(history: History) -> Result:
    """Check each pair of a hostile peer that registered and an agent that installed it."""
    checked = 0
    violations: list[str] = []
    agents = sorted({dump.agent for dump in history.dumps})
    for peer in history.hostile:
        deadline = _deadline(history, peer.name)
        for agent in agents:
            dumps = [dump for dump in history.dumps if dump.agent == agent]
            dumps_with_peer = [dump for dump in dumps if peer.name in dump.prefixes]
            if not dumps_with_peer:
                continue
            violations += _violations(peer.name, dumps_with_peer, deadline)
            is_decided = dumps[-1].at > min(dumps_with_peer[-1].at, deadline)
            if peer.accepted and is_decided:
                checked += 1
    accepted = sum(peer.accepted for peer in history.hostile)
    sessions = {(dump.agent, name) for dump in history.dumps for name in dump.sessions}
    effect = f"{accepted} registrations, {len(sessions)} sessions"
    description = f"times that an agent knew one of {len(history.hostile)} ({effect})"
    return Result("hostile peers", checked, description, tuple(violations))


def _violations(name: str, dumps_with_peer: list[DeviceDump], deadline: float) -> Iterator[str]:
    largest = max(dumps_with_peer, key=lambda dump: dump.prefixes[name])
    if (count := largest.prefixes[name]) > MAX_PREFIXES:
        yield f"{largest.agent} held {count} prefixes of {name} at {largest.at:.3f}"
    last = dumps_with_peer[-1]
    if last.at > deadline:
        yield f"{last.agent} still held the revoked {name} at {last.at:.3f}, after {deadline:.3f}"


def _deadline(history: History, name: str) -> float:
    """Return when every agent must have dropped a peer, or infinity if it was not revoked."""
    for call in history.of(Op.REVOKE, Outcome.OK):
        if call.key == name:
            return deadline_of(history, call)
    return float("inf")
