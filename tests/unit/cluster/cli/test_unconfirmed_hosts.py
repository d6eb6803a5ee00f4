"""What the commands say of hosts that have not confirmed a revocation."""

import json

import pytest
from msgspec.structs import replace

from support.builders import admin_cluster, state_machine
from support.builders.admin_cluster import json_of, wgmap
from wgmap.errors import ExitCode
from wgmap_cluster.replica.unconfirmed import MAX_IN_NOTE, Reachability
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.stream.messages import UnconfirmedHost, UnconfirmedReply

HOSTS = ("thief", "near", "far", "new")


@pytest.fixture
async def cluster(tmp_path):
    async with admin_cluster.serving(tmp_path / "admin.sock") as served:
        for number, name in enumerate(HOSTS, 1):
            await served.apply(state_machine.enrol(name, number, f"10.66.0.{number}/32"))
        served.machine.state.put(Presence(number_of(served, "near"), True, 0))
        served.machine.state.put(Presence(number_of(served, "far"), False, 0))
        yield served


def number_of(cluster, name):
    return cluster.machine.state.peer(name).number


def owing(cluster, name, *, is_reachable=False):
    return UnconfirmedHost(number_of(cluster, name), 1, is_reachable)


@pytest.mark.parametrize("command", ["revoke", "suspend", "delete"])
async def test_a_reachable_host_that_does_not_confirm_is_named_with_exit_code_3(cluster, command):
    cluster.responders.unconfirmed = [
        owing(cluster, "far"),
        owing(cluster, "near", is_reachable=True),
        owing(cluster, "new"),  # It has never connected.
    ]
    ended = await wgmap(cluster, "peer", command, "thief", "--json")
    assert ended.code == ExitCode.UNCONFIRMED
    assert json.loads(ended.out)["unconfirmed_hosts"] == [
        {"name": "near", "reachable": True},
        {"name": "far", "reachable": False},
    ]


async def test_an_offline_host_is_named_and_the_command_succeeds(cluster):
    cluster.responders.unconfirmed = [owing(cluster, "far")]
    ended = await wgmap(cluster, "peer", "suspend", "thief")
    assert ended.code == 0
    assert "offline hosts had a tunnel to thief" in ended.err
    assert ended.err.rstrip().endswith(": far")
    assert (await json_of(cluster, "peer", "resume", "thief"))["unconfirmed_hosts"] == []


@pytest.mark.parametrize("silent", [[], ["ms3"]])
async def test_the_command_says_so_if_a_silent_server_may_know_of_a_host(cluster, silent):
    cluster.responders.unconfirmed = [owing(cluster, "new")]  # It is not listed.
    for name in silent:
        del cluster.log.neighbours[name]
    ended = await wgmap(cluster, "peer", "revoke", "thief")
    assert ("not every server has told which hosts" in ended.err) == bool(silent)


async def test_the_status_warns_of_a_host_in_any_servers_note_and_stays_healthy(cluster):
    await json_of(cluster, "peer", "revoke", "thief")
    note = replace(cluster.note(), unconfirmed=(owing(cluster, "near", is_reachable=True),))
    cluster.note = lambda: note
    ended = await wgmap(cluster, "status", "--check")
    assert ended.code == 0
    assert "near may still have a tunnel to the revoked peer thief" in ended.out


async def test_a_host_is_reachable_while_it_is_online_or_its_packets_arrive(cluster):
    def reachable():
        reply = UnconfirmedReply(0, tuple(owing(cluster, name) for name in ("far", "near")))
        assert reachability.for_note(reply) == tuple(
            each for each in reachability.mark(reply).hosts if each.is_reachable
        )
        return {
            cluster.machine.state.peers[each.host].name for each in reachability.for_note(reply)
        }

    reachability = Reachability(cluster.machine, offline_after_s=120)
    assert reachable() == {"near"}
    reachability.on_packets(0, PeerSet([number_of(cluster, "far")]))
    reachability.on_packets(119, PeerSet())
    assert reachable() == {"near", "far"}
    reachability.on_packets(121, PeerSet())
    assert reachable() == {"near"}
    many = UnconfirmedReply(0, (owing(cluster, "near"),) * 100)
    assert len(reachability.for_note(many)) == MAX_IN_NOTE
