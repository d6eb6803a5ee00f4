"""``wgmap-agent doctor`` names each fault that a test injects into a lab."""

import re
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from support.lab import Lab, execute, program, running_lab
from support.lanes import drill
from support.netns import Namespace
from support.signals import kill
from support.waiting import wait_until
from wgmap.cli.checks import Finding
from wgmap.errors import WgmapError
from wgmap.protocol.parts import PACKET_BYTES
from wgmap_agent.cli import doctor
from wgmap_agent.config import NamesSection, load
from wgmap_agent.core.control.registration import CLONE
from wgmap_agent.host.control_client import request
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.faults import wallclock
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_chaos.lab.inventory import AgentEntry

pytestmark = [pytest.mark.netns, pytest.mark.slow]
Fault = Callable[[Lab], AbstractContextManager[object]]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(
        tmp_path_factory.mktemp("lab"), "--servers=1", "--agents=2", "--patient"
    ) as running:
        yield running


def is_connected(agent: AgentEntry) -> bool:
    with suppress(WgmapError):
        return bool(request(agent.socket, {"op": "resolve", "eid": str(agent.eids[0])}))
    return False


@contextmanager
def filtered(lab: Lab, host: str, hook: str, rule: str) -> Iterator[None]:
    """Drop the packets that match a rule in a host's firewall."""
    netns = next(member.netns for member in lab.file.members if member.name == host)
    chain = f"table inet t {{ chain c {{ type filter hook {hook} priority 0; {rule} drop; }}; }}"
    lab.run(netns, "nft", chain)
    try:
        yield
    finally:
        lab.run(netns, "nft", "delete table inet t")
        wait_until(partial(is_connected, lab.file.agents[0]), "the tunnel is back")


@contextmanager
def other_link(lab: Lab, script: str) -> Iterator[None]:
    """Add the interface other0 to an agent's host, and run a script there."""
    netns = lab.file.agents[0].netns
    lab.run(netns, "sh", "-ec", f"ip link add other0 up type bridge; {script}")
    try:
        yield
    finally:
        lab.run(netns, "ip", "link", "delete", "other0")


@contextmanager
def hidden_network(lab: Lab) -> Iterator[None]:
    """Connect a running host to a network that lies in the overlay."""
    agent = lab.file.agents[0]
    with other_link(lab, "ip address add 10.66.200.1/24 dev other0"):
        wait_until(lambda: lab.agent_status(agent)["problems"], "the agent knows")
        yield
    wait_until(lambda: not lab.agent_status(agent)["problems"], "the network is gone")


@contextmanager
def other_vpn(lab: Lab) -> Iterator[None]:
    """Route the overlay to another VPN, by an ip rule that the agent's rule cannot precede."""
    agent = lab.file.agents[0]
    script = "ip route add 10.66.0.0/16 dev other0 table 52; ip rule add lookup 52 priority 1"
    with other_link(lab, script):
        try:
            wait_until(lambda: lab.agent_status(agent)["problems"], "the agent knows")
            yield
        finally:
            lab.run(agent.netns, "ip", "rule", "delete", "priority", "1")
    wait_until(lambda: not lab.agent_status(agent)["problems"], "the overlay is back")


@contextmanager
def narrow(lab: Lab, mtu: int = 1300) -> Iterator[None]:
    """Create an MTU black hole: drop large packets on the path, without an ICMP error."""
    server = lab.file.servers[0]
    set_mtu = partial(lab.run, server.netns, "ip", "link", "set", server.underlay_port, "mtu")
    set_mtu(str(mtu))
    try:
        yield
    finally:
        set_mtu("1500")


@contextmanager
def taken_port(lab: Lab) -> Iterator[None]:
    """Bind the data port, as another program might."""
    agent = lab.file.agents[0]
    with Namespace(agent.netns).entered():
        other = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    kill(agent.pids["agent"])
    lab.run(agent.netns, "wg", "set", agent.data_interface, "listen-port", "0")
    with other:
        other.bind(("", 51820))
        lab.start_agents(agent.name)
        wait_until(lambda: lab.agent_status(agent)["problems"], "the agent knows")
        wait_until(partial(is_connected, agent), "the agent has its tunnels")
        yield
    wait_until(lambda: not lab.agent_status(agent)["problems"], "it has the port again", 90)


def found(lab: Lab, number: int = 0, verdict: str = "fail") -> list[Finding]:
    """Return the doctor's findings with this verdict on an agent's host."""
    agent = lab.file.agents[number]
    with Namespace(agent.netns).entered():
        return [finding for finding in doctor.check(agent.config) if finding.verdict == verdict]


@pytest.mark.parametrize(
    ("fault", "check", "detail"),
    [
        (taken_port, "agent", "Address already in use"),
        (other_vpn, "agent", "a rule routes them to other0"),
        (hidden_network, "agent", "the overlay hides the machines in 10.66.200.0/24 on other0"),
        (narrow, "MTU", "packets of 1280 bytes do not reach the map servers"),
    ],
    ids=["port", "other VPN", "hidden network", "MTU"],
)
def test_doctor_names_each_injected_fault(lab: Lab, fault: Fault, check: str, detail: str) -> None:
    with fault(lab):
        [finding] = found(lab)
    assert (finding.check, detail in finding.detail) == (check, True), finding


def test_long_messages_cross_a_path_of_1360_bytes(lab: Lab) -> None:
    """The doctor's query is as long as one part (fragment) of a long control message."""
    agent = lab.file.agents[0]
    with narrow(lab, 1360), Namespace(agent.netns).entered():
        servers = [server.info() for server in load(agent.config).server]
        assert doctor._is_answered(servers, PACKET_BYTES)


def test_doctor_reports_a_firewall_that_blocks_the_control_interface(lab: Lab) -> None:
    name = lab.file.agents[0].control_interface
    with filtered(lab, "a1", "input", f'iifname "{name}" ct state new'):
        advice = {finding.check: finding.advice for finding in found(lab, verdict="warn")}
    assert f"`ufw allow in on {name}`" in str(advice["firewall"])


def test_firewall_opener_packets_create_conntrack_entries_and_reach_no_server(lab: Lab) -> None:
    """They get a conntrack zone of their own, in which no real message can make the entry."""
    agent = lab.file.agents[0]
    server = lab.file.servers[0]
    opener = "udp sport 4342 udp length 8"
    table = f"""table inet t {{
        chain a {{ type filter hook output priority raw; {opener} ct zone set 7; }}
        chain b {{ type filter hook output priority 0; {opener} ct status confirmed counter; }}
    }}"""

    def tracked() -> int:
        return int(
            re.findall(r"packets (\d+)", lab.run(agent.netns, "nft", "list table inet t"))[0]
        )

    with losing(Loss(server.netns, server.control_interface, opener, ALL_PACKETS)) as arrivals:
        lab.run(agent.netns, "nft", table)
        try:
            wait_until(tracked, "an opener finds the entry of an earlier one")
        finally:
            lab.run(agent.netns, "nft", "delete table inet t")
        assert arrivals.lost()[0] == 0


def test_doctor_only_warns_about_a_setup_that_may_be_intended(lab: Lab) -> None:
    """The host's DNS resolver does not query the agent."""
    warnings = {finding.check: finding.detail for finding in found(lab, verdict="warn")}
    assert warnings == {"names": "a1.wgmap is not found: programs need addresses"}


@pytest.mark.parametrize(("off_s", "which"), [(3600, "ahead of"), (-3600, "behind")])
def test_doctor_reports_a_wrong_wall_clock(
    lab: Lab, tmp_path: Path, off_s: int, which: str
) -> None:
    """Namespaces share one wall clock, so the C library shifts it for this program."""
    agent = lab.file.agents[0]
    clock = wallclock.WallClock(tmp_path / "clock")
    clock.make()
    clock.jump(off_s)
    shifted = {"LD_PRELOAD": str(wallclock.build(tmp_path)), "WGMAP_WALL_CLOCK": str(clock.path)}
    enter = ("ip", "netns", "exec", agent.netns, program("wgmap-agent"))
    ended = execute(*enter, "doctor", "--config", str(agent.config), env=shifted)
    assert ended.returncode == 1, ended
    assert f"{which} the map servers'" in ended.stdout


@pytest.mark.parametrize(
    ("host", "hook", "rule", "why"),
    [
        ("a1", "output", "udp dport 51822", "this host's firewall blocks outgoing packets"),
        *drill(
            ("a1", "input", "udp sport 51822", "this host's firewall drops the answers"),
            ("ms1", "input", "udp dport 51822", "no answer"),
        ),
    ],
)
def test_doctor_reports_where_udp_is_blocked(
    lab: Lab, host: str, hook: str, rule: str, why: str
) -> None:
    with filtered(lab, host, hook, rule):
        [finding] = found(lab)
    assert (finding.check, finding.detail.endswith(f"(UDP): {why}")) == ("map servers", True), (
        finding
    )


def test_doctor_reports_a_dns_port_that_is_in_use(lab: Lab) -> None:
    agent = lab.file.agents[0]
    with Namespace(agent.netns).entered():
        other = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    with other:
        kill(agent.pids["agent"])
        other.bind((str(LISTEN), NamesSection().port))
        lab.start_agents(agent.name)
        wait_until(partial(is_connected, agent), "the agent has its tunnels")
        [finding] = found(lab)
    wait_until(lambda: not (lab.agent_status(agent) or {})["problems"], "it has the port")
    assert f"their names: UDP socket {LISTEN}:342: Address already in use" in finding.detail


def test_doctor_reports_a_stopped_agent_and_disabled_ipv6(lab: Lab) -> None:
    agent = lab.file.agents[0]
    kill(agent.pids["agent"])
    setting = f"net.ipv6.conf.{agent.control_interface}.disable_ipv6"
    lab.run(agent.netns, "sysctl", "-qw", f"{setting}=1")
    checks = {finding.check: finding.advice for finding in found(lab)}
    assert checks["IPv6"] == f"sysctl -w {setting}=0"
    assert "systemctl start wgmap-agent" in (checks["agent"] or "")
    assert "identity" not in checks, "without an agent the identity cannot be checked"
    lab.start_agents(agent.name)
    wait_until(lambda: (lab.agent_status(agent) or {}).get("registered"), "it is back")


def test_doctor_tells_a_host_that_it_is_revoked(lab: Lab) -> None:
    agent = lab.file.agents[1]
    lab.wgmap("peer", "revoke", agent.name)
    [finding] = found(lab, 1)
    assert (finding.check, "revoked" in finding.detail) == ("identity", True), finding


def test_doctor_tells_a_host_that_its_identity_was_cloned(lab: Lab) -> None:
    """The second host gets the first one's keys and identity, but keeps its own paths."""
    original, clone = lab.file.agents
    kill(clone.pids["agent"])
    shutil.copytree(original.state_dir, clone.state_dir, dirs_exist_ok=True)
    lab.start_agents(clone.name)
    wait_until(lambda: (lab.agent_status(clone) or {}).get("registered"), "the clone registers")
    # The first host registers again, and is told of a nonce that it never used.
    lab.run(original.netns, "ip", "address", "add", "192.0.2.99/24", "dev", original.underlay_port)
    wait_until(lambda: lab.agent_status(original)["problems"], "it knows")
    assert CLONE in {each.detail for each in found(lab)}
