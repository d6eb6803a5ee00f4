"""A peer's registrations take effect in the order of their nonces, not of their arrival."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from support.lab import Lab
from support.lisp_client import Voice, ports, silenced
from support.waiting import TIMEOUT_S, wait_until
from wgmap.clock import now
from wgmap.lisp.messages import MapNotify
from wgmap_chaos.lab.inventory import AgentEntry

pytestmark = pytest.mark.netns


@pytest.fixture
def silent(lab: Lab) -> Iterator[AgentEntry]:
    with silenced(lab, "a4") as agent:
        yield agent


def served(lab: Lab, voice: Voice, agent: AgentEntry) -> list[set[int]]:
    """Return the ports in each server's answer to a refresh."""
    answers = []
    for server in lab.file.servers:
        reply = wait_until(
            lambda: voice.ask(server, agent.eids[0], refresh=True),  # noqa: B023
            f"{server.name} answers a refresh",
        )
        answers.append(ports(reply))
    return answers


@pytest.mark.slow
def test_a_late_or_repeated_registration_does_not_replace_a_newer_registration(
    lab: Lab, silent: AgentEntry, base: int
) -> None:
    first, second, third = lab.file.servers
    with lab.underlay(delay_ms=20), Voice(silent) as voice:
        five, six, seven, eight = (
            voice.register_bytes(base + number, port=50_000 + number) for number in (5, 6, 7, 8)
        )
        # 5 committed, 6 delayed, 5 repeated on another server, then 6 arrives.
        committed = voice.register(first, five)
        repeated = voice.register(second, five)
        assert committed is not None
        assert repeated is not None
        assert (committed.nonce, ports(committed)) == (base + 5, {50_005})
        assert (repeated.nonce, repeated.records) == (committed.nonce, committed.records)
        late = voice.register(third, six)
        assert late is not None
        assert (late.nonce, ports(late)) == (base + 6, {50_006})
        assert served(lab, voice, silent) == 3 * [{50_006}]
        # 8, then 7: the older one changes nothing, and is answered with the current one.
        assert ports(voice.register(first, eight)) == {50_008}
        older = voice.register(second, seven)
        assert older is not None
        assert (older.nonce, ports(older)) == (base + 8, {50_008})
        assert served(lab, voice, silent) == 3 * [{50_008}]


def test_the_greatest_nonce_wins_among_registrations_in_any_order_at_all_servers(
    lab: Lab, silent: AgentEntry, base: int
) -> None:
    rng = random.Random(4)
    with lab.underlay(delay_ms=10), Voice(silent) as voice:
        for turn in range(5):
            numbers = list(range(turn * 20, turn * 20 + 20))
            last = numbers[-1]
            rng.shuffle(numbers)
            for number in numbers:
                datagram = voice.register_bytes(base + number, port=40_000 + number)
                for server in rng.choices(lab.file.servers, k=2):
                    voice.send(server, datagram)
            greatest = voice.register_bytes(base + last, port=40_000 + last)
            assert ports(voice.register(rng.choice(lab.file.servers), greatest)) == {40_000 + last}
            assert served(lab, voice, silent) == 3 * [{40_000 + last}]


@contextmanager
def different_latencies(lab: Lab, agent: AgentEntry) -> Iterator[None]:
    """Put the servers 10, 50 and 130 ms (one way) from an agent."""
    ways = dict(zip((server.name for server in lab.file.servers), (0, 40, 120), strict=True))
    with lab.underlay(delay_ms=10):
        for name, extra_ms in ways.items():
            lab.divert(agent.name, name, extra_ms)
        try:
            yield
        finally:
            for name in ways:
                lab.divert(agent.name, name, 0)


@pytest.mark.slow
def test_the_newest_registration_wins_a_race_over_paths_of_different_latency(
    lab: Lab, silent: AgentEntry, base: int
) -> None:
    """The newest registrations arrive first. Each answer names the current one."""
    count = 90
    told = dict[int, set[int]]()
    with different_latencies(lab, silent), Voice(silent) as voice:
        for number in range(count):
            datagram = voice.register_bytes(base + number, port=40_000 + number)
            # Newer registrations go to nearer servers, which almost reverses their order.
            voice.send(lab.file.servers[2 - number * 3 // count], datagram)

        last = voice.register_bytes(base + count - 1, port=40_000 + count - 1)

        def newest_is_acknowledged() -> bool:
            # The window is longer than the longest path, so that older answers are seen too.
            for _, message in voice.heard(now() + 1.0):
                if isinstance(message, MapNotify) and message.nonce >= base:
                    told.setdefault(message.nonce - base, set()).update(ports(message))
            if count - 1 not in told:
                voice.send(lab.file.servers[0], last)  # An election may have dropped it.
            return count - 1 in told

        wait_until(newest_is_acknowledged)
        for server in reversed(lab.file.servers):
            assert ports(voice.register(server, last)) == {40_000 + count - 1}
        assert served(lab, voice, silent) == 3 * [{40_000 + count - 1}]
    assert all(answered == {40_000 + number} for number, answered in told.items()), told


@pytest.mark.slow
def test_a_server_never_serves_an_older_version_of_a_mapping_after_a_newer_version(
    lab: Lab, silent: AgentEntry, base: int
) -> None:
    newest = dict.fromkeys((server.name for server in lab.file.servers), 0)
    with Voice(silent) as sender, Voice(silent) as asker:
        for number in range(60):
            datagram = sender.register_bytes(base + number, port=30_000 + number)
            for server in lab.file.servers:
                sender.send(server, datagram)
            if number % 20 == 10:  # Even on a slow machine, several versions are committed.
                for server in lab.file.servers:
                    wait_until(partial(sender.register, server, datagram))
            for server in lab.file.servers:
                reply = asker.ask(server, silent.eids[0], wait_s=TIMEOUT_S)
                seen = max((port for port in ports(reply) if port >= 30_000), default=0)
                if seen < 40_000:  # Higher ports belong to an earlier test.
                    assert seen >= newest[server.name], f"{server.name} went back"
                    newest[server.name] = seen
    assert min(newest.values()) > 30_000
