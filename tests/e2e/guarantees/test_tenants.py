"""Two tenants with the same addresses are isolated from each other, over real WireGuard.

a1 and a2 are in "default". The hosts of a3 and a4 are enrolled again, as b1 and b2 of "other"
with the very prefixes of a1 and a2.
"""

import asyncio
import ipaddress
import json
import select
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.lab import Lab, enlarge_cluster, execute, program, running_lab
from support.lisp_client import KEY, Voice, ports
from support.netns import Namespace
from support.signals import kill, terminate
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint, IPNetwork, control_address, host_prefix
from wgmap.lisp.messages import Locator
from wgmap.net import rawport
from wgmap.wg.keys import PublicKey
from wgmap_agent.cli.config_file import set_control_port
from wgmap_agent.host.store import CONTROL_KEY, DATA_KEY, STATE
from wgmap_agent.paths import IDENTITY
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads.nat_paths import tunnel
from wgmap_cluster.config import CONTROL_PORT

pytestmark = pytest.mark.netns
TENANT = 7
DATA_PORT = 51820
NEW = bytes([70]) + KEY[1:]


@pytest.fixture
def twice(tmp_path: Path) -> Iterator[Lab]:
    with running_lab(tmp_path, "--servers=1", "--patient") as lab:
        lab.wgmap("tenant", "add", "other", "--instance-id", str(TENANT))
        a1, a2 = lab.file.agents[:2]
        for host, name, twin in (("a3", "b1", a1), ("a4", "b2", a2)):
            enrol_again(lab, lab.file.agent(host), name, twin)
        lab.start_agents("a3", "a4")
        lab.settle()
        yield lab


def enrol_again(lab: Lab, agent: AgentEntry, name: str, twin: AgentEntry) -> None:
    """Give a host new keys, and enrol it in the other tenant with the prefixes of ``twin``."""
    kill(agent.pids["agent"])
    for secret in (CONTROL_KEY, DATA_KEY, STATE):
        (agent.state_dir / secret).unlink()
    argv = [program("wgmap-agent"), "keygen", "--dir", str(agent.state_dir), "--json"]
    keygen = execute(*argv)
    assert keygen.returncode == 0, keygen.stderr
    prefixes = [word for eid in twin.eids for word in ("--prefix", str(eid))]
    printed = lab.wgmap(
        "peer",
        "add",
        name,
        "--control-key",
        json.loads(keygen.stdout)["control_key"],
        *prefixes,
        "--tenant",
        "other",
        "--allowed-endpoint",
        "192.0.2.0/24",
        "--allowed-endpoint",
        "2001:db8:6::/64",
    )
    (agent.state_dir / IDENTITY).write_text(printed)
    set_control_port(agent.config, CONTROL_PORT)  # With this, it asks for a relay.


def data_key(lab: Lab, agent: AgentEntry) -> str:
    return lab.run(agent.netns, "wg", "show", agent.data_interface, "public-key").strip()


def peers(lab: Lab, agent: AgentEntry) -> dict[str, set[IPNetwork]]:
    """Return the data peers of a host with their prefixes."""
    text = lab.run(agent.netns, "wg", "show", agent.data_interface, "allowed-ips")
    allowed: dict[str, set[IPNetwork]] = {}
    for line in text.splitlines():
        key, _, prefixes = line.partition("\t")
        allowed[key] = {ipaddress.ip_network(word) for word in prefixes.split() if word != "(none)"}
    return allowed


def control_of(lab: Lab, agent: AgentEntry) -> AgentEntry:
    """Return the entry of a host with the control address that it has now."""
    key = lab.run(agent.netns, "wg", "show", agent.control_interface, "public-key").strip()
    prefix = ipaddress.IPv6Network("fd77:676d:6170::/64")
    return agent.model_copy(update={"control": control_address(prefix, PublicKey.parse(key))})


def test_tenants_with_overlapping_addresses_are_isolated(twice: Lab, base: int) -> None:
    lab = twice
    a1, a2, b1, b2 = lab.file.agents
    shared = a2.eids[0]
    prefix = host_prefix(a2.eids[0])
    keys = {agent.name: data_key(lab, agent) for agent in lab.file.agents}

    # The same lookup gets a different answer in each tenant.
    for asker in (a1, b1):
        assert lab.ping(asker, a2, eid=shared) is not None
    lab.settle()
    for here, there in ((a1, a2), (b1, b2)):
        assert prefix in peers(lab, here)[keys[there.name]]
        assert set(peers(lab, here)) == {keys[there.name]}
        assert set(peers(lab, there)) == {keys[here.name]}, "the push stays in its network"
    table = {tenant: resolve(lab, str(shared), tenant)["key"] for tenant in ("default", "other")}
    assert table == {"default": keys["a2"], "other": keys["a4"]}

    # A change is notified only within its tenant, and no peer can act in the other.
    kill(b2.pids["agent"])
    with Voice(control_of(lab, b2)) as voice:
        change_and_trespass(lab, voice, base, twin=a2, at=b2)
    new = str(PublicKey(NEW))
    wait_until(lambda: new in peers(lab, b1), "b1 is notified of the new key")
    assert set(peers(lab, a1)) == {keys["a2"]}, "a1 is not"
    assert resolve(lab, str(shared), "default")["key"] == keys["a2"]

    # A revocation affects only the peer's own tenant.
    lab.wgmap("peer", "revoke", "b2", check=False)
    wait_until(lambda: new not in peers(lab, b1), "b1 has dropped it")
    assert lab.ping(a1, a2, eid=shared) is not None
    assert set(peers(lab, a1)) == {keys["a2"]}
    assert not resolve(lab, str(shared), "other")["found"]
    assert resolve(lab, str(shared), "default")["found"]


@pytest.mark.slow
def test_the_relay_stays_within_a_tenant(twice: Lab) -> None:
    lab = twice
    a1, a2, b1, b2 = lab.file.agents
    with lab.only_port(b1.netns, CONTROL_PORT), lab.only_port(b2.netns, CONTROL_PORT):
        assert lab.ping(b1, a2, eid=a2.eids[0]) is not None  # b2 has the addresses of a2
        wait_until(lambda: tunnel(b1, a2).get("path") == "relay", "b1 reaches b2 by the relay")
        target = Endpoint.parse(tunnel(b1, a2)["endpoint"])

        # a1 has learned that address somehow, and routes it into its tunnel to that server.
        kill(a1.pids["agent"])
        allowed = lab.run(a1.netns, "wg", "show", a1.control_interface, "allowed-ips")
        [(server_key, own_prefix)] = [
            (line.split()[0], ipaddress.IPv6Network(prefix))
            for line in allowed.splitlines()
            for prefix in line.split()[1:]
            if target.address in ipaddress.IPv6Network(prefix).supernet(new_prefix=32)
        ]
        source = own_prefix[int.from_bytes(a1.control.packed[8:])]
        route = f"{target.address}/128", "dev", a1.control_interface, "src", str(source)
        lab.run(a1.netns, "ip", "route", "add", *route)
        widen = "peer", server_key, "allowed-ips", "::/0"
        lab.run(a1.netns, "wg", "set", a1.control_interface, *widen)
        neighbour = Endpoint(own_prefix[int.from_bytes(a2.control.packed[8:])], DATA_PORT)

        with (
            data_port(a1) as from_a1,
            data_port(a2) as at_a2,
            data_port(b1) as from_b1,
            data_port(b2) as at_b2,
        ):
            rawport.send(from_a1, target, DATA_PORT, b"!stranger")
            rawport.send(from_a1, neighbour, DATA_PORT, b"!neighbour")
            assert next_message(at_a2) == b"!neighbour"  # so the server has seen the first one
            rawport.send(from_b1, target, DATA_PORT, b"!member")
            assert next_message(at_b2) == b"!member"
    check_relay_usage(lab)


def check_relay_usage(lab: Lab) -> None:
    """Check that relayed bytes are accounted once to their tenant, despite replica restarts."""

    def in_kernel() -> int:
        listing = lab.run(
            lab.netns("ms1"), "nft", "-j", "list counter netdev wgmap_control relayed"
        )
        return int(json.loads(listing)["nftables"][1]["counter"]["bytes"])

    def totals() -> dict[str, int]:
        rows = json.loads(lab.wgmap("usage", "--json", check=False) or "[]")
        return {row["tenant"]: row["relay_out"] for row in rows}

    enlarge_cluster(lab)  # There the bytes would wait for minutes, but for the stop.
    relayed = in_kernel()
    for _ in range(2):
        pid = lab.role_pid("ms1", "replica")
        assert pid is not None
        terminate(pid)
        asyncio.run(lab.wait_for_restart("ms1", "replica", pid))
        counted = wait_until(totals, "the new replica answers")
        assert relayed <= sum(counted.values()) <= in_kernel()
        assert all((counted["default"], counted["other"]))


def data_port(agent: AgentEntry) -> socket.socket:
    """Open a raw socket on a host's data port, for messages that begin with "!"."""
    with Namespace(agent.netns).entered():
        return rawport.open_raw(socket.AF_INET6, DATA_PORT, b"!", 1 << 16)


def next_message(receiver: socket.socket) -> bytes:
    select.select([receiver], [], [], TIMEOUT_S)
    return rawport.receive(receiver).data


def resolve(lab: Lab, eid: str, tenant: str) -> dict[str, object]:
    arguments = ("resolve", eid, "--json", "--tenant", tenant)
    mapping: dict[str, object] = json.loads(lab.wgmap(*arguments, check=False))
    return mapping


def change_and_trespass(
    lab: Lab, voice: Voice, base: int, twin: AgentEntry, at: AgentEntry
) -> None:
    """Change b2's key in its own network, and try the same and a lookup in the other one."""
    server = lab.file.servers[0]
    locator = Locator(at.underlay[0], 51820, NEW)
    own = [host_prefix(eid) for eid in twin.eids]
    foreign = voice.register_bytes(base + 1, locator, prefixes=own, tenant=0)
    assert voice.register(server, foreign, wait_s=1.0) is None
    assert voice.ask(server, twin.eids[0], tenant=0) is None
    right = voice.register_bytes(base + 2, locator, prefixes=own, tenant=TENANT)
    wait_until(lambda: voice.register(server, right), "it is right in its own network")
    assert ports(voice.ask(server, twin.eids[0], wait_s=TIMEOUT_S, tenant=TENANT)) == {51820}
