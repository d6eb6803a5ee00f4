"""The time until a change of the policy has reached all subscribed pairs.

A real responder runs on loopback, and this process is both its replica and all agents. The time
runs from the frame that switches the policy to the last notification, so it includes neither the
log nor WireGuard nor the agents' filters.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.lookups import rate
from bench.lookups.tables import FIRST_CONTROL_ADDRESS, FIRST_EID, request_template
from bench.policy import tables
from bench.runner import Run
from bench.samples import LOST, Sample
from bench.support import fake_replica
from wgmap.clock import now
from wgmap.lisp import codec
from wgmap.lisp.messages import LISP_PORT, MapNotify
from wgmap.net.udp import MAX_DATAGRAM, open_socket
from wgmap.protocol import parts
from wgmap_chaos.workloads.lisp import message_type
from wgmap_cluster.stream.messages import Frame

RESPONDER = (str(rate.ADDRESS), rate.PORTS["responder"])
POLL_S = 0.005
SILENCE_S = 2.0  # after which no further notification is expected
TIMEOUT_S = 300.0


class Notification(NamedTuple):
    """A Map-Notify. It is decoded only after the measurement."""

    at: float
    agent: int
    data: bytes


class Agents:
    """The sockets of the first peers, which acknowledge and collect their notifications."""

    def __init__(self, count: int, stack: ExitStack) -> None:
        loop = asyncio.get_running_loop()
        addresses = (FIRST_CONTROL_ADDRESS + agent for agent in range(count))
        self._sockets = [stack.enter_context(open_socket(each, LISP_PORT)) for each in addresses]
        self._reassembly = parts.Reassembly()
        self._replies = 0
        self._notifications: list[Notification] = []
        for agent, sock in enumerate(self._sockets):
            loop.add_reader(sock, self._on_readable, agent)
            stack.callback(loop.remove_reader, sock)

    async def subscribe(self, peers_each: int) -> None:
        """Let each agent look up the peers that follow it."""
        template = request_template()[:-4]
        for agent, sock in enumerate(self._sockets):
            for distance in range(1, peers_each + 1):
                eid = FIRST_EID + (agent + distance) % len(self._sockets)
                sock.sendto(template + eid.packed, RESPONDER)
            while self._replies < (agent + 1) * peers_each:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    async def take_notifications(self) -> list[Notification]:
        """Wait until no more notifications arrive; return and clear them."""
        count = -1
        while count != len(self._notifications):
            count = len(self._notifications)
            await asyncio.sleep(SILENCE_S)
        notifications = self._notifications
        self._notifications = []
        return notifications

    def _on_readable(self, agent: int) -> None:
        sock = self._sockets[agent]
        with suppress(BlockingIOError):
            while True:
                data = self._reassembly.add(sock.recv(MAX_DATAGRAM), agent)
                if data is None:
                    continue
                if message_type(data) == codec.TYPE_MAP_NOTIFY:
                    self._notifications.append(Notification(now(), agent, data))
                    for datagram in parts.split(codec.acknowledgement(data)):
                        sock.sendto(datagram, RESPONDER)
                else:
                    self._replies += 1


def measure(run: Run) -> Iterator[Sample]:
    """Change every port of a policy, for 200 agents that have looked up 100 peers each."""
    agents = run.size(200, short=4)
    peers_each = agents // 2
    rules = run.size(10_000, short=10)
    policies: dict[str, Callable[[int], str]] = {
        "1 rule": tables.one_rule,
        f"{rules:,} rules": partial(tables.many_rules, rules),
    }
    for case, policy in policies.items():
        texts = [policy(1000 * turn) for turn in range(1, 2 + run.size(5, short=1))]
        with run.private_network(), run.directory() as directory:
            durations_s = asyncio.run(_change(directory, agents, peers_each, texts))
        for duration_s in durations_s:
            yield Sample(f"{agents * peers_each:,} pairs/{case}", "change", duration_s, "s")


async def _change(directory: Path, size: int, peers_each: int, texts: Sequence[str]) -> list[float]:
    """Apply the first policy, and return how long the switch to each further policy takes."""
    first, *others = map(tables.policy_rows, texts)
    indexes = itertools.count(1)
    durations_s = []
    with ExitStack() as stack:
        agents = Agents(size, stack)
        async with fake_replica.listening(directory) as links, asyncio.timeout(TIMEOUT_S):
            starting = asyncio.to_thread(stack.enter_context, rate.start_responder(directory))
            started = asyncio.create_task(starting)
            link = await links.get()
            rows = [*tables.tagged_rows(size), *first]
            await fake_replica.fill(link, rows, next(indexes), fake_replica.LEASE_S)
            await started
            await agents.subscribe(peers_each)
            for *chunks, switch in others:
                for chunk in chunks:
                    link.send(Frame(next(indexes), (chunk,)))
                await agents.take_notifications()
                switched_at = now()
                link.send(Frame(next(indexes), (switch,)))
                notifications = await agents.take_notifications()
                durations_s.append(_completed_at(notifications, size * peers_each) - switched_at)
            await link.close()
    return durations_s


def _completed_at(notifications: Sequence[Notification], pairs: int) -> float:
    """Return when the last pair got its grants, or LOST if one never did."""
    reached = set()
    for at, agent, data in notifications:
        message = codec.decode(data)
        assert isinstance(message, MapNotify), "its type says so"
        reached |= {(agent, record.peer_id) for record in message.records if record.grants}
        if len(reached) == pairs:
            return at
    return LOST
