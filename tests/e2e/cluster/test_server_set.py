"""Servers are added, removed, replaced and restarted while agents send lookups.

The tests run in order on one lab.
"""

import json
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from support.lab import Lab, add_anew, execute, program, running_lab
from support.netns import Namespace
from support.signals import kill, kill_remaining
from support.waiting import wait_until
from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap_agent.cli import doctor
from wgmap_agent.paths import IDENTITY
from wgmap_chaos.lab import founding, observation, shell, topology
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_cluster.log.raft.directory import WAL_NAME
from wgmap_cluster.runtime.state_dir import make_keys

pytestmark = [pytest.mark.netns, pytest.mark.three_servers, pytest.mark.slow]


@contextmanager
def lookups(lab: Lab) -> Iterator[None]:
    """Make first contacts continuously during the block, and assert that each is answered."""
    source, target = lab.file.agents[:2]
    stop = threading.Event()
    replies = list[float | None]()

    def look() -> None:
        while not stop.is_set():
            lab.forget(source, target)
            replies.append(lab.ping(source, target))

    thread = threading.Thread(target=look)
    thread.start()
    try:
        yield
        wait_until(lambda: len(replies) > 2, "lookups")
    finally:
        stop.set()
        thread.join()
    assert None not in replies


def pids(server: ServerEntry) -> list[int]:
    running = observation.server_pids(server.netns, server.state_dir).values()
    return [pid for pid in running if pid is not None]


def end(*servers: ServerEntry) -> None:
    """Kill all processes of these servers at once."""
    kill_remaining(pid for server in servers for pid in pids(server))


def start(lab: Lab, server: ServerEntry) -> None:
    """Start a server that cannot know a leader yet, and wait until it answers."""
    argv = [program("wgmap-server"), "run", "--config", str(server.config)]
    log = topology.paths(lab.directory).log(server.name)
    shell.Daemon(shell.inside(server.netns, argv), log)
    wait_until(lambda: _answers(server), "it answers")


def _answers(server: ServerEntry) -> bool:
    with suppress(UnavailableError):
        return bool(observation.admin_get(server.admin_socket, "/v1/status"))
    return False


def shown(lab: Lab, on: ServerEntry) -> dict[str, Any]:
    view = json.loads(lab.wgmap("server", "list", "--json", server=on))
    return {each["name"]: each for each in view["servers"]}


def together(lab: Lab, servers: list[ServerEntry]) -> bool:
    """Return whether each server is a member, is authoritative, and sees all the others."""
    names = {server.name for server in servers}
    for server in servers:
        # This is polled, and starting `wgmap` each time would keep a CPU busy.
        rows = Client(server.admin_socket).get("/v1/servers")["servers"]
        if {row["name"] for row in rows} != names:
            return False
        if not all(row["member"] and row["connected"] for row in rows):
            return False
        states = {each["name"]: each for each in lab.status(server)["servers"]}
        if not states[server.name]["authoritative"]:
            return False
    return True


@pytest.fixture(scope="module")
def four(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = ("--servers", "4", "--agents", "2")
    with running_lab(tmp_path_factory.mktemp("lgset"), *options) as running:
        yield running


@pytest.mark.guarantee
def test_a_server_is_replaced_by_one_with_an_empty_disk_under_load(four: Lab) -> None:
    *others, fourth = four.file.servers
    with lookups(four):
        four.wgmap("server", "remove", "ms4", server=others[0])
        end(fourth)
        wait_until(lambda: set(shown(four, others[1])) == {"ms1", "ms2", "ms3"}, "ms2 knows it")
    for agent in four.file.agents:
        former = control_peers(four, agent)
        wait_until(lambda a=agent: len(control_peers(four, a)) == 3, "it follows")
        assert control_peers(four, agent).keys() <= former.keys()
    with lookups(four):
        add_anew(four, fourth, inviter=others[2])
        wait_until(lambda: together(four, [*others, fourth]), "all four")
        # The agents learn the new key from the server list.
        wait_until(lambda: reachable(four, fourth) == 2, "their tunnels to it are up")
    assert shown(four, fourth)["ms4"]["mesh_key"] == str(make_keys(fourth.state_dir).mesh)
    with Namespace(four.file.agents[0].netns).entered():
        findings = doctor.check(four.file.agents[0].config)
    assert sum(finding.detail.startswith("it answers at") for finding in findings) == 4, findings


def reachable(lab: Lab, server: ServerEntry) -> int | None:
    views = {view["name"]: view for view in lab.status()["servers"]}
    count: int | None = views[server.name]["reachable_agents"]
    return count


def control_peers(lab: Lab, agent: AgentEntry) -> dict[str, int]:
    """Return the bytes received from each peer of an agent's control interface, by key."""
    out = lab.run(agent.netns, "wg", "show", agent.control_interface, "transfer")
    return {key: int(received) for key, received, _ in map(str.split, out.splitlines())}


def test_an_agent_that_starts_again_keeps_the_tunnels_to_servers_that_it_learnt(four: Lab) -> None:
    """Its identity names the key that the fourth server had before it was replaced."""
    agent = four.file.agents[0]
    fourth = four.file.server("ms4")
    learnt = shown(four, four.file.servers[0])["ms4"]["control_key"]
    assert learnt not in (agent.state_dir / IDENTITY).read_text()
    before = wait_until(lambda: control_peers(four, agent).get(learnt), "it heard the server")
    kill(agent.pids["agent"])
    four.start_agents(agent.name)
    # The counter of a peer that was removed and added again would restart at zero.
    assert control_peers(four, agent)[learnt] >= before
    addresses = {server["control"] for server in four.agent_status(agent)["servers"]}
    assert str(fourth.control) in addresses
    assert len(addresses) == 4
    wait_until(lambda: reachable(four, fourth) == 2, "both agents reach the new server")


@pytest.mark.guarantee
def test_all_servers_killed_at_once_come_back_with_the_server_that_was_added(four: Lab) -> None:
    servers = list(four.file.servers)
    end(*servers)
    four.start_servers()
    wait_until(lambda: together(four, servers), "all four")


def test_a_server_that_lost_its_log_is_reported_by_itself_and_the_cluster_and_replaced(
    four: Lab,
) -> None:
    first, wiped, *_ = four.file.servers
    end(wiped)
    (wiped.state_dir / WAL_NAME).unlink()
    start(four, wiped)

    def both_say_so() -> bool:
        texts = (four.status(server)["health"]["text"] for server in (first, wiped))
        return all("ms2 is refused" in text for text in texts)

    wait_until(both_say_so, "both say that it is refused")
    end(wiped)
    add_anew(four, wiped, "--replace", inviter=first)
    wait_until(lambda: together(four, list(four.file.servers)), "all four")


@pytest.mark.drill
def test_a_server_that_was_down_during_its_removal_learns_of_the_removal(four: Lab) -> None:
    first, *_, fourth = four.file.servers
    end(fourth)
    four.wgmap("server", "remove", fourth.name, server=first)
    start(four, fourth)
    wait_until(lambda: "was removed" in four.status(fourth)["health"]["text"], "it says so", 60)
    end(fourth)


@pytest.mark.drill
def test_a_server_that_starts_late_gets_its_vote_under_a_leader_that_it_does_not_know(
    four: Lab,
) -> None:
    first, _, third, fourth = four.file.servers
    shutil.rmtree(fourth.state_dir)
    invitation = four.wgmap("server", "invite", fourth.name, server=first)
    founding.join(fourth.netns, fourth.config, invitation)
    four.wgmap("server", "remove", third.name, server=first)
    end(third)
    add_anew(four, third, inviter=first)
    wait_until(lambda: shown(four, first)[third.name]["member"], "the later one votes")
    four.wgmap("server", "transfer-leader", third.name, server=first)
    start(four, fourth)
    wait_until(lambda: together(four, list(four.file.servers)), "all four", 60)


def test_leadership_goes_to_the_server_that_an_operator_names(four: Lab) -> None:
    leader = wait_until(lambda: four.status()["leader"], "there is a leader")
    other = next(server for server in four.file.servers if server.name != leader)
    with lookups(four):
        text = four.wgmap("server", "transfer-leader", other.name, server=other)
    assert text == f"{other.name} leads\n"
    wait_until(lambda: four.status()["leader"] == other.name, "it leads")


def test_the_leader_is_removed_under_load(four: Lab) -> None:
    leader = wait_until(lambda: four.status()["leader"], "there is a leader")
    rest = [server for server in four.file.servers if server.name != leader]
    with lookups(four):
        four.wgmap("server", "remove", leader, server=rest[0])
        wait_until(lambda: together(four, rest), "the others")
    removed = four.file.server(leader)
    wait_until(lambda: "was removed" in four.status(removed)["health"]["text"], "it says so")
    eid = str(four.file.agents[0].eids[0])
    lookup = execute(program("wgmap"), "--socket", str(removed.admin_socket), "resolve", eid)
    assert lookup.returncode != 0
    assert "was removed" in lookup.stderr
    refused = execute(
        program("wgmap"),
        "--socket",
        str(rest[0].admin_socket),
        "server",
        "remove",
        rest[0].name,
    )
    assert refused.returncode != 0
    assert "cannot remove itself" in refused.stderr
