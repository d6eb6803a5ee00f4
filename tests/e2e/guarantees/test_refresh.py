"""A refresh is never older than the last acknowledged registration, also during elections.

The test checks 100 answers and kills two leaders; with ``WGMAP_LONG=1``, 10,000 and 40.
"""

import itertools
import os

import pytest

from support.lab import Lab
from support.lisp_client import Voice, ports, silenced
from support.signals import kill_remaining
from support.waiting import wait_until
from wgmap.errors import UnavailableError
from wgmap_chaos.lab import observation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.timeout(3600 if os.environ.get("WGMAP_LONG") else 900),
]
LONG = bool(os.environ.get("WGMAP_LONG"))
ROUNDS = 10_000 if LONG else 100
KILL_EVERY = 250 if LONG else 50


def kill_the_leader(lab: Lab) -> None:
    """Kill the leader's replica, which its supervisor restarts."""
    leader = wait_until(lambda: leader_of(lab), "there is a leader")
    kill_remaining(lab.pids(leader, ["replica"]))


def leader_of(lab: Lab) -> str | None:
    """Return the leader if all servers agree on one."""
    try:
        views = [
            observation.admin_get(server.admin_socket, "/v1/status") for server in lab.file.servers
        ]
    except UnavailableError:
        return None  # one of them is down
    names = {view["leader"] if view else None for view in views}
    return names.pop() if len(names) == 1 else None


def test_a_refresh_sees_a_registration_that_another_server_has_just_acknowledged(
    lab: Lab, base: int
) -> None:
    answered = 0
    all_servers = lab.file.servers
    with silenced(lab, "a4") as agent, Voice(agent) as voice:
        for number in itertools.count():
            servers = all_servers[number % 3 :] + all_servers[: number % 3]
            port = 20_000 + number
            datagram = voice.register_bytes(base + number, port=port)
            if not any(voice.register(server, datagram, wait_s=1.0) for server in servers):
                continue  # Without a leader, the registration's outcome is unknown.
            reply = voice.ask(servers[1], agent.eids[0], refresh=True, wait_s=0.5)
            if reply is None:
                continue  # During an election a refresh gets no answer.
            assert ports(reply) == {port}, f"round {number}"
            assert all(record.authoritative for record in reply.records)
            answered += 1
            if answered == ROUNDS:
                break
            if answered % KILL_EVERY == KILL_EVERY // 2:
                kill_the_leader(lab)


def test_without_a_quorum_a_refresh_is_not_answered_and_the_next_server_is_asked(
    lab: Lab, base: int
) -> None:
    leader = wait_until(lambda: leader_of(lab), "all servers are back and know who leads")
    cut = next(server for server in lab.file.servers if server.name != leader)
    others = [server for server in lab.file.servers if server != cut]
    with silenced(lab, "a4") as agent, Voice(agent) as voice:
        datagram = voice.register_bytes(base + ROUNDS + 7, port=19_001)
        assert voice.register(others[0], datagram)
        rules = "add table inet pr; add chain inet pr x { type filter hook input priority 0; }; "
        rules += "add rule inet pr x udp dport 51821 drop"
        lab.run(cut.netns, "nft", rules)
        try:
            assert voice.ask(cut, agent.eids[0], refresh=True, wait_s=2.5) is None
            plain = wait_until(lambda: voice.ask(cut, agent.eids[0]), "the cut one answers")
            assert not any(record.authoritative for record in plain.records)
            changed = voice.register_bytes(base + ROUNDS + 8, port=19_002)
            assert voice.register(cut, changed, wait_s=2.0) is None, (
                "an acknowledgement needs a quorum"
            )
            assert voice.register(cut, datagram, wait_s=1.0) is None, "also for a repetition"
            assert ports(voice.register(others[0], changed)) == {19_002}
            reply = wait_until(lambda: voice.ask(others[1], agent.eids[0], refresh=True))
            assert ports(reply) == {19_002}
        finally:
            lab.run(cut.netns, "nft", "delete table inet pr")
        wait_until(
            lambda: ports(voice.ask(cut, agent.eids[0], refresh=True)) == {19_002},
            "the cut one is back",
        )
