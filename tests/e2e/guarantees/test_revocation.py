"""A revocation takes effect although a server is dead or cut off, or an agent is down."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from support.lab import Lab, execute, program
from support.lisp_client import Voice
from support.netns import Namespace
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.workloads.nat_paths import tunnel

pytestmark = pytest.mark.netns


def peers(lab: Lab, netns: str, interface: str) -> str:
    return lab.run(netns, "wg", "show", interface, "peers")


def data_key(lab: Lab, agent: AgentEntry) -> str:
    return lab.run(agent.netns, "wg", "show", agent.data_interface, "public-key").strip()


def connect(lab: Lab, source: AgentEntry, target: AgentEntry) -> None:
    """Set up a tunnel. The reply to a ping can arrive before the device has the peer."""
    lab.forget(source, target)
    assert lab.ping(source, target) is not None
    wait_until(lambda: tunnel(source, target), f"the tunnel of {source.name} is up")


def kill_server(lab: Lab, server: ServerEntry) -> None:
    """Kill a server's processes. The supervisor is first, so that it restarts none."""
    kill(*lab.pids(server.name))
    wait_until(lambda: lab.status()["leader"] not in (None, server.name), "another one leads")


def holds(agent: AgentEntry, key: PublicKey) -> bool:
    """Return whether an agent's data interface has a peer with this key."""
    return str(key) in Namespace(agent.netns).run("wg", "show", agent.data_interface, "peers")


def is_revoked(lab: Lab, name: str) -> bool:
    shown = json.loads(lab.wgmap("peer", "show", name, "--json"))
    return bool(shown["revoked"])


def warned_hosts(lab: Lab) -> list[str]:
    """Return the hosts of which the status says that they have not confirmed a revocation."""
    texts = [warning["what"] for warning in lab.status()["warnings"]]
    return [text.split()[0] for text in texts if "may still have a tunnel" in text]


@pytest.mark.slow
def test_a_revoked_peer_is_cut_off_although_a_server_and_an_agent_are_down(
    disposable_lab: Lab,
) -> None:
    lab = disposable_lab
    lab.wait_until_healthy()
    holders = lab.file.agents[:2]
    gone = lab.file.agent("a3")
    away = lab.file.agent("a4")
    # The server dies first, because at first only one server knows of a tunnel.
    kill_server(lab, lab.file.servers[2])
    for agent in (*holders, away):
        connect(lab, agent, gone)
    key = data_key(lab, gone)
    kill(away.pids["agent"])

    admin = str(lab.file.servers[0].admin_socket)
    revoked = execute(program("wgmap"), "--socket", admin, "peer", "revoke", "a3", "--json")
    assert revoked.returncode == 3, revoked.stderr
    told = json.loads(revoked.stdout)
    assert (told["confirmed"], told["unconfirmed"]) == (["ms1", "ms2"], ["ms3"])
    assert "a4" in [host["name"] for host in told["unconfirmed_hosts"] if host["reachable"]]
    assert told["duration_s"] >= 2.0, "the command waits until the dead server's lease has expired"
    # These agents are idle and the third server is still dead, so the other two notified them.
    wait_until(
        lambda: not any(holds(agent, PublicKey.parse(key)) for agent in holders),
        "the agents have removed their tunnels",
    )

    assert_shut_out(lab, gone, holders)

    # The agent that was down learns of the revocation without a lookup of the peer.
    assert key in peers(lab, away.netns, away.data_interface)
    wait_until(lambda: warned_hosts(lab) == ["a4"], "the status names the host")
    lab.start_agents("a4")
    wait_until(lambda: key not in peers(lab, away.netns, away.data_interface), "it has learnt it")
    wait_until(lambda: not warned_hosts(lab), "it has confirmed that")

    # Once the dead server is back, all servers confirm a repeated revocation.
    lab.start_servers("ms3")
    wait_until(
        lambda: all(server["authoritative"] for server in lab.status()["servers"]),
        "all are authoritative",
    )
    assert_confirmed_by_all(lab, "a3")
    assert is_revoked(lab, "a3")


def assert_confirmed_by_all(lab: Lab, name: str) -> None:
    """Check that every server confirms a repeated revocation."""
    admin = str(lab.file.servers[0].admin_socket)
    again = execute(program("wgmap"), "--socket", admin, "peer", "revoke", name)
    assert again.returncode == 0, again.stderr
    assert "ms1, ms2, ms3" in again.stdout


@contextmanager
def cut_off(lab: Lab, server: ServerEntry) -> Iterator[None]:
    """Partition a server from the other servers, but not from the agents."""
    table = "rvk"
    rules = f"add table inet {table}; "
    rules += f"add chain inet {table} x {{ type filter hook input priority 0; }}; "
    rules += f'add rule inet {table} x iifname "{server.mesh_interface}" drop'
    lab.run(server.netns, "nft", rules)
    try:
        yield
    finally:
        lab.run(server.netns, "nft", f"delete table inet {table}")


def test_a_partitioned_server_is_reported_by_a_revocation_and_is_not_authoritative(
    disposable_lab: Lab,
) -> None:
    """It answers with A=0 during the partition, and applies the revocation afterwards."""
    lab = disposable_lab
    lab.wait_until_healthy()
    asker = lab.file.agent("a1")
    holder = lab.file.agent("a2")
    gone = lab.file.agent("a4")
    cut = next(server for server in lab.file.servers if server.name != lab.status()["leader"])
    via = next(server for server in lab.file.servers if server != cut)
    connect(lab, holder, gone)
    lab.forget(asker, gone)
    key = PublicKey.parse(data_key(lab, gone))
    control = lab.run(gone.netns, "wg", "show", gone.control_interface, "public-key").strip()
    with cut_off(lab, cut):
        wait_until(lambda: lab.status(via)["leader"] not in (None, cut.name), "another one leads")
        admin = str(via.admin_socket)
        revoked = execute(program("wgmap"), "--socket", admin, "--json", "peer", "revoke", "a4")
        assert revoked.returncode == 3, revoked.stderr
        told = json.loads(revoked.stdout)
        assert told["unconfirmed"] == [cut.name]
        assert cut.name in revoked.stderr
        wait_until(lambda: not holds(holder, key), "the holder has cut its tunnel")
        with Voice(asker) as voice:
            reply = voice.ask(cut, gone.eids[0], wait_s=TIMEOUT_S)
        assert reply is not None, "the server still answers"
        assert any(record.locators for record in reply.records), "it has not learnt of it"
        assert not any(record.authoritative for record in reply.records)
        # Neither the agent that had the key nor a new one accepts this stale answer.
        for agent in (asker, holder):
            assert lab.ping(agent, gone, wait_s=1.0) is None
            assert not holds(agent, key)
    wait_until(
        lambda: all(server["authoritative"] for server in lab.status(via)["servers"]),
        "all are authoritative",
    )
    assert_confirmed_by_all(lab, "a4")
    with Voice(asker) as voice:
        for server in lab.file.servers:
            reply = voice.ask(server, gone.eids[0], wait_s=TIMEOUT_S)
            assert reply is not None
            assert not any(record.locators for record in reply.records), f"{server.name} names it"
    wait_until(
        lambda: control not in peers(lab, cut.netns, cut.control_interface),
        "the server that was cut off has removed the control tunnel",
    )


def assert_shut_out(lab: Lab, gone: AgentEntry, holders: tuple[AgentEntry, ...]) -> None:
    """Check that the revoked peer has no tunnel, and that no live server serves or names it."""
    for agent in holders:
        assert lab.ping(agent, gone, wait_s=1.0) is None
    for server in lab.file.servers[:2]:
        control = lab.run(gone.netns, "wg", "show", gone.control_interface, "public-key").strip()
        wait_until(
            lambda: control not in peers(lab, server.netns, server.control_interface),  # noqa: B023
            f"{server.name} has removed the control tunnel",
        )
        with Voice(gone) as voice:
            assert voice.ask(server, holders[0].eids[0]) is None
        with Voice(holders[0]) as voice:
            reply = voice.ask(server, gone.eids[0], wait_s=TIMEOUT_S)
            assert reply is not None
            assert not any(record.locators for record in reply.records)
