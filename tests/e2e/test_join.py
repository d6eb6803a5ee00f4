"""Hosts join with one command, and each mistake or fault has its own message."""

import json
import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

from support.lab import COMMAND_S, Lab, execute, program, running_lab
from support.signals import kill
from support.waiting import wait_until
from wgmap.protocol import joining
from wgmap_agent import config
from wgmap_agent.core.control.registration import CLONE
from wgmap_chaos.lab.inventory import BareHost
from wgmap_chaos.lab.observation import agent_status
from wgmap_chaos.lab.ping import first_reply_ms

pytestmark = [pytest.mark.netns, pytest.mark.three_servers, pytest.mark.slow]


class Ended(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    error: str


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Three servers, an agent and seven hosts that have not joined."""
    directory = tmp_path_factory.mktemp("join")
    with running_lab(directory, "--agents", "1", "--hosts", "7") as running:
        yield running


def join(host: BareHost, line: str, *arguments: str) -> Ended:
    """Run ``wgmap-agent join`` on a host, with its name in the lab as the host name."""
    command = (program("wgmap-agent"), "join", "--state-dir", str(host.state_dir), *arguments)
    inside = f'hostname {host.name}.example.org; exec "$@"'
    done = subprocess.run(
        ("ip", "netns", "exec", host.netns, "unshare", "--uts", "sh", "-c", inside, "-", *command),
        input=line,
        capture_output=True,
        text=True,
        timeout=COMMAND_S,  # Twelve joins at once take a minute on a busy machine.
        check=False,
    )
    return Ended(done.returncode, done.stdout, done.stderr)


def test_a_host_joins_with_one_command(lab: Lab) -> None:
    """The host gets free addresses and reaches others. Repeating the command changes nothing."""
    host = lab.file.hosts[0]
    target = lab.file.agents[0]
    line = lab.wgmap("invite")
    joined = join(host, line)
    assert joined.code == 0, joined
    first, second, third = joined.out.splitlines()
    assert first == "This host is h1: 10.66.0.2 and fd66::2."
    assert second.startswith("The agent runs and is registered.")
    assert third == "It reaches every member in 10.66.0.0/16 and fd66::/64."
    assert first_reply_ms(host.netns, str(target.eids[0]), 5.0) is not None
    assert join(host, line) == (0, "This host is h1 already: 10.66.0.2 and fd66::2.\n", "")
    identity = json.loads(join(host, textwrap.fill(line), "--json").out)
    assert (identity["name"], identity["prefixes"]) == ("h1", ["10.66.0.2/32", "fd66::2/128"])


@pytest.mark.guarantee
def test_only_one_of_two_hosts_can_join_with_a_single_use_invitation(lab: Lab) -> None:
    """Both join at the same time: one succeeds, and the other is told which one did."""
    hosts = lab.file.hosts[1:3]
    line = lab.wgmap("invite")
    with ThreadPoolExecutor() as pool:
        ended = [*pool.map(join, hosts, (line, line))]
    (winner,) = [host.name for host, outcome in zip(hosts, ended, strict=True) if outcome.code == 0]
    (refused,) = [outcome for outcome in ended if outcome.code]
    assert refused == (
        1,
        "",
        f"wgmap-agent: the invitation has been used: {winner} joined with it."
        " Ask for a new one: wgmap invite\n",
    )


@pytest.mark.drill
def test_a_new_machine_takes_over_while_a_server_is_dead(lab: Lab) -> None:
    """The new machine gets the name and the addresses of the old one."""
    host = lab.file.hosts[3]
    dead = lab.file.servers[2]
    assert join(lab.file.hosts[0], lab.wgmap("invite")).code == 0  # as h1, maybe again
    addresses = json.loads(lab.wgmap("peer", "show", "h1", "--json"))["prefixes"]
    line = lab.wgmap("invite", "--replace", "h1")
    kill(*dead.pids.values())
    try:
        joined = join(host, line)
        assert joined.code == 0, joined
        assert joined.out.startswith("This host is h1: 10.66.0.2 and fd66::2.\n")
        shown = json.loads(lab.wgmap("peer", "show", "h1", "--json"))
        assert (shown["prefixes"], shown["registered"]) == (addresses, True)
        doctor = program("wgmap-agent"), "doctor", "--config", str(host.state_dir / "agent.toml")
        assert f"{dead.underlay}:51822 (UDP): no answer" in lab.run(host.netns, *doctor)
    finally:
        lab.start_servers(dead.name)


@pytest.mark.guarantee
def test_each_common_mistake_in_a_join_gets_its_own_error_message(lab: Lab) -> None:
    host = lab.file.hosts[4]
    line = lab.wgmap("invite", "spare")
    for text, message in (
        (line[:100], "the invitation is incomplete: copy the whole line again"),
        ("hello", "this is not an invitation: no word starts with wgmap1 or wgmap2"),
        ("", "no invitation came in; did `wgmap invite` fail?"),
    ):
        assert join(host, text) == (2, "", f"wgmap-agent: {message}\n")
    listed = json.loads(lab.wgmap("invitation", "list", "--json"))
    (spare,) = [entry["id"] for entry in listed if entry["name"] == "spare"]
    lab.wgmap("invitation", "withdraw", spare)
    withdrawn = "the invitation was withdrawn. Ask for a new one: wgmap invite"
    assert join(host, line) == (1, "", f"wgmap-agent: {withdrawn}\n")


def test_a_revoked_host_joins_again_with_a_new_identity(lab: Lab) -> None:
    host = lab.file.hosts[4]
    assert join(host, lab.wgmap("invite", "spare")).code == 0
    lab.wgmap("peer", "revoke", "spare")
    line = lab.wgmap("invite")
    revoked = "the peer is revoked: spare. To join as another host: wgmap-agent join --new"
    assert join(host, line) == (1, "", f"wgmap-agent: {revoked}\n")
    again = join(host, line, "--new")
    assert re.match(r"This host is h5: 10\.66\.0\.\d+ and fd66::[0-9a-f]+\.\n", again.out), again


@pytest.mark.drill
def test_all_hosts_of_an_inventory_join_at_once(tmp_path: Path) -> None:
    """They share one invitation, which has fewer tunnel keys than there are hosts."""
    with running_lab(tmp_path, "--agents", "0", "--hosts", "12") as lab:
        line = lab.wgmap("invite", "node{n}", "--uses", "12")
        with ThreadPoolExecutor(12) as pool:
            ended = [*pool.map(lambda host: join(host, line), lab.file.hosts)]
        assert [outcome.code for outcome in ended] == [0] * 12, ended
        names = {outcome.out.partition(":")[0].removeprefix("This host is ") for outcome in ended}
        assert names == {f"node{number}" for number in range(1, 13)}


@pytest.mark.drill
def test_a_clone_is_noticed_everywhere_and_joins_as_a_new_host(lab: Lab) -> None:
    original, clone = hosts = lab.file.hosts[5:7]
    line = lab.wgmap("invite")
    assert join(original, line).code == 0
    before = json.loads(lab.wgmap("peer", "show", original.name, "--json"))
    own_paths = shutil.ignore_patterns("agent.toml", "*.sock")
    shutil.copytree(original.state_dir, clone.state_dir, ignore=own_paths, dirs_exist_ok=True)
    assert join(clone, line).out.startswith(f"This host is {original.name}:")  # starts the agent

    def reports_clone(host: BareHost) -> bool:
        status = agent_status(config.place(host.state_dir / "agent.toml").socket)
        return status is not None and CLONE in [problem["what"] for problem in status["problems"]]

    wait_until(
        lambda: all(map(reports_clone, hosts)) and "cloned" in lab.wgmap("events"),
        "both hosts and the servers report the clone",
    )
    assert join(clone, lab.wgmap("invite"), "--new").out.startswith(f"This host is {clone.name}:")
    after = json.loads(lab.wgmap("peer", "show", original.name, "--json"))
    assert (after["control_key"], after["prefixes"]) == (before["control_key"], before["prefixes"])
    assert first_reply_ms(clone.netns, str(lab.file.agents[0].eids[0])) is not None


def test_a_name_that_is_taken_is_refused(lab: Lab) -> None:
    socket = str(lab.file.servers[0].admin_socket)
    done = execute(program("wgmap"), "--socket", socket, "invite", "a1")
    taken = "the name is taken: a1; a new machine takes over its name and addresses with --replace"
    assert (done.returncode, done.stdout, done.stderr) == (1, "", f"wgmap: {taken}\n")


@pytest.mark.drill
def test_expiry_blocked_udp_and_a_lost_quorum_have_their_own_messages(lab: Lab) -> None:
    """The hosts wait at the same time. This test is the last one: it leaves two servers dead."""
    hosts = lab.file.hosts[:3]
    lines = [lab.wgmap("invite", "--valid", time) for time in ("1s", "1h", "1h")]
    wait_until(lambda: "expired" in lab.wgmap("invitation", "list"), "the first invitation expires")
    rule = "type filter hook input priority 0; udp sport 51822 drop;"
    lab.run(hosts[1].netns, "nft", f"table inet t {{ chain c {{ {rule} }}; }}")
    for server in lab.file.servers[1:]:
        kill(*lab.pids(server.name))
    with ThreadPoolExecutor() as pool:
        ended = [*pool.map(join, hosts, lines, ["--new"] * 3)]
    invitation = joining.read(lines[1])
    *others, last = (str(at) for server in invitation.servers for at in server.endpoints)
    until = datetime.fromtimestamp(invitation.expires, UTC)
    messages = (
        "the invitation has expired. Ask for a new one: wgmap invite",
        (
            f"no map server answers at {', '.join(others)} and {last} (UDP). Does a firewall block"
            f" that? Or the invitation is gone: it was valid until {until:%Y-%m-%d %H:%M} UTC."
            " On a server, `wgmap doctor` tests the firewall"
        ),
        "the map servers have no quorum; nothing was changed, try again later",
    )
    assert ended == [(1, "", f"wgmap-agent: {message}\n") for message in messages]
