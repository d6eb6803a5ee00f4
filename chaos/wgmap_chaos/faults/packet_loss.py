"""Drop exactly the packets that a test specifies, and count them.

An nft rule drops the first packets that match at the ingress of an interface, before any socket in
the namespace sees them. Its counter reveals a fault that had no effect.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from wgmap.protocol import parts
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.inventory import AgentEntry

TABLE = "wgmap_losses"
ALL_PACKETS = 1 << 20  # as a count: more than a test sends
MAP_REQUEST = 1  # RFC 9301, section 5.1
MAP_REPLY = 2
MAP_NOTIFY = 4
_IN_WHOLE = 64  # the bits before a message: the UDP header
_IN_PART = 240  # also the header of a part
_MODULUS = 1 << 30  # numgen wraps around here, which no test reaches


@dataclass(frozen=True, slots=True)
class Loss:
    """A rule that drops the first ``count`` incoming packets that match its nft expressions."""

    netns: str
    interface: str
    match: str | tuple[str, ...]
    count: int = 1


class Losses:
    """The nftables counters of the installed drop rules."""

    def __init__(self, losses: Sequence[Loss]) -> None:
        self._losses = tuple(losses)

    def lost(self) -> list[int]:
        """Return how many packets each drop rule has dropped so far; raises LabError."""
        return [_count(loss) for loss in self._losses]

    def complete(self) -> bool:
        """Return whether every drop rule has dropped its full count; raises LabError."""
        return self.lost() == [loss.count for loss in self._losses]

    def any(self) -> bool:
        """Return whether at least one drop rule has dropped its full count; raises LabError."""
        counts = (loss.count for loss in self._losses)
        return any(lost == count for lost, count in zip(self.lost(), counts, strict=True))


def match_lisp(message_type: int, *words: tuple[int, int]) -> tuple[str, ...]:
    """Return the nft expressions that match a type of LISP message, whole or fragmented.

    ``words`` are 32-bit values that it must contain, as (offset in bits, value). Of a fragmented
    message only the first fragment is matched, which has the index 0 at byte 18.
    """
    first_part = f"@th,64,16 0x{parts.MESSAGE.hex()} @th,208,16 0"
    matches = []
    for kind, start in (("", _IN_WHOLE), (first_part, _IN_PART)):
        content = " ".join(f"@th,{start + offset},32 {value:#x}" for offset, value in words)
        matches.append(f"udp dport 4342 {kind} @th,{start},4 {message_type} {content}")
    return tuple(matches)


def notifications(agent: AgentEntry) -> list[Loss]:
    """Return the rules that drop all notifications to an agent."""
    return [Loss(agent.netns, agent.control_interface, match_lisp(MAP_NOTIFY), ALL_PACKETS)]


@contextmanager
def losing(*losses: Loss) -> Iterator[Losses]:
    """Install nftables rules that drop packets during the block, and yield their counters.

    Only the first rule of each interface is counted. Raises LabError.
    """
    installed: list[Loss] = []
    try:
        for loss in losses:
            installed.append(loss)
            _nft(loss, _script(loss, f"loss{len(installed)}"))
        yield Losses(losses)
    finally:
        for loss in installed:
            _nft(loss, f"add table {_table(loss)}\ndelete table {_table(loss)}\n")


def _script(loss: Loss, chain: str) -> str:
    matches = [loss.match] if isinstance(loss.match, str) else loss.match
    jumps = "".join(f"add rule {_table(loss)} in {match} jump {chain}\n" for match in matches)
    rule = f"numgen inc mod {_MODULUS} < {loss.count} counter drop"
    return (
        f"add table {_table(loss)}\n"
        f"add chain {_table(loss)} in {{ type filter hook ingress"
        f' device "{loss.interface}" priority 0; }}\n'
        f"add chain {_table(loss)} {chain}\n"
        f"add rule {_table(loss)} {chain} {rule}\n"
        f"{jumps}"
    )


def _table(loss: Loss) -> str:
    return f"netdev {TABLE}_{loss.interface.replace('-', '_')}"


def _nft(loss: Loss, script: str) -> None:
    shell.run(shell.inside(loss.netns, ["nft", "-f", "-"]), text=script)


def _count(loss: Loss) -> int:
    argv = ["nft", "--json", "list", "table", *_table(loss).split()]
    listed = json.loads(shell.run(shell.inside(loss.netns, argv)))["nftables"]
    counters = [
        step["counter"]["packets"]
        for entry in listed
        for step in entry.get("rule", {}).get("expr", ())
        if "counter" in step
    ]
    return int(counters[0])
