"""Measures a flow between agents, and lookups, while a playbook runs.

Both measurements run in a separate process, so that the playbook's CPU load does not delay them.
"""

import asyncio
import ipaddress
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from wgmap.clock import now
from wgmap.errors import UnavailableError, WgmapError
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.priority import favour
from wgmap_chaos.workloads.flow import Flow

END_S = 30.0


@dataclass
class Watched:
    """The results of a flow of 100 packets per second and of sequential lookups."""

    sent: int = 0
    lost: int = 0
    longest_gap_s: float = 0.0
    asked: int = 0
    failed: Counter[str] = field(default_factory=Counter)  # by the agent's error message
    slowest_s: float = 0.0
    away: int = 0  # lookups while the asking agent was down
    non_authoritative: int = 0

    @property
    def is_undisturbed(self) -> bool:
        """Whether every packet arrived and every lookup was answered."""
        return self.sent > 0 and not self.lost and self.asked > self.away and not self.failed


Watching: TypeAlias = AbstractContextManager[Watched]


@contextmanager
def watching(source: str, target: str, eid: str, socket: Path, pause_s: float) -> Iterator[Watched]:
    """Watch a flow between two namespaces, and lookups through an agent's socket.

    ``pause_s`` lies between two lookups. The yielded result is filled in when the block ends.
    """
    watched = Watched()
    arguments = source, target, eid, str(socket), str(pause_s)
    command = [sys.executable, "-m", "rollout.watching", *arguments]
    paths = os.pathsep.join([str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH", "")])
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": paths},
    ) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "started\n"
            yield watched
            out, _ = process.communicate("", timeout=END_S)
            found = json.loads(out)
            found["failed"] = Counter(found["failed"])
            watched.__dict__.update(found)
        finally:
            process.kill()


async def _watch(source: str, target: str, eid: str, socket: Path, pause_s: float) -> Watched:
    watched = Watched()
    ended = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, ended.set)
    async with Flow(source, target, ipaddress.ip_address(eid)) as flow:
        lookups = asyncio.create_task(_look_up(socket, eid, pause_s, watched))
        sys.stdout.write("started\n")
        sys.stdout.flush()
        await ended.wait()
        lookups.cancel()
        with suppress(asyncio.CancelledError):
            await lookups
    record = flow.record
    watched.sent = len(record.sent)
    watched.lost = len(record.lost)
    watched.longest_gap_s = record.longest_gap_s
    return watched


async def _look_up(socket: Path, eid: str, pause_s: float, watched: Watched) -> None:
    while True:
        watched.asked += 1
        asked_at = now()
        try:
            answer = await asyncio.to_thread(request, socket, {"op": "resolve", "eid": eid})
        except UnavailableError:
            watched.away += 1
        except WgmapError as error:  # no server answered, even with hedging
            if str(error).startswith("the agent has not started yet"):
                watched.away += 1
            else:
                watched.failed[str(error)] += 1
        else:
            watched.failed.update([] if answer["found"] else ["not found"])
            watched.non_authoritative += not answer["authoritative"]
            watched.slowest_s = max(watched.slowest_s, now() - asked_at)
        await asyncio.sleep(pause_s)


if __name__ == "__main__":
    favour([os.getpid()])
    source, target, eid, socket, pause = sys.argv[1:]
    found = asyncio.run(_watch(source, target, eid, Path(socket), float(pause)))
    sys.stdout.write(json.dumps(vars(found)))
