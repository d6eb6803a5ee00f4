"""Checks that agents limit a hostile peer's prefixes, and never reinstall a revoked peer.

A handshake reset or a reboot also removes a peer from the WireGuard interface. So it counts as
dropped only once the agent has saved its revocation too (docs/operate/security.md). ``progress``
requires that it is removed.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import dropwhile

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import DeviceDump, HostilePeer

MAX_PREFIXES = 128  # the limit of a server's message about one peer


def check(history: History) -> Result:
    """Check that no agent gave a hostile peer too many prefixes, or reinstalled a revoked one.

    The result counts how often an agent had installed a hostile peer and then dropped it.
    """
    checked = 0
    violations: list[Violation] = []
    by_agent = defaultdict[str, list[DeviceDump]](list)
    for dump in history.dumps:
        by_agent[dump.agent].append(dump)
    for agent, dumps in by_agent.items():
        violations += _too_many_prefixes(dumps)
        installed = {name for dump in dumps for name in dump.prefixes}
        for peer in history.hostile:
            later = _since_dropped(peer, dumps)
            checked += bool(later) and peer.name in installed
            if back := next((dump for dump in later if peer.name in dump.prefixes), None):
                text = f"{agent} had dropped the revoked {peer.name}, and held it at {back.at:.3f}"
                violations.append(Violation(text, back.at))
    accepted = sum(peer.accepted for peer in history.hostile)
    sessions = {(dump.agent, name) for dump in history.dumps for name in dump.sessions}
    effect = f"{accepted} registrations, {len(sessions)} sessions"
    description = f"times that an agent dropped one of {len(history.hostile)} ({effect})"
    return Result("hostile peers", checked, description, tuple(violations))


def _since_dropped(peer: HostilePeer, dumps: Sequence[DeviceDump]) -> list[DeviceDump]:
    informed = (dump for dump in dumps if dump.last_revocation >= peer.revocation)
    return list(dropwhile(lambda dump: peer.name in dump.prefixes, informed))


def _too_many_prefixes(dumps: Sequence[DeviceDump]) -> Iterator[Violation]:
    for dump in dumps:
        for name, count in dump.prefixes.items():
            if count > MAX_PREFIXES:
                yield Violation(f"{dump.agent} held {count} prefixes of {name}", dump.at)
