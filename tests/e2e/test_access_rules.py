"""ACLs on real hosts: which packets arrive, which errors senders get, and behaviour in failures."""

import asyncio
import json
import re
import select
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.builders.policies import rule
from support.connections import Outcome, attempt, drain, listening, never_limit_icmp, open_socket
from support.fragments import full_reassembly_queues
from support.lab import COMMAND_S, Lab, program, settling_lab
from support.lanes import slow
from support.netns import Namespace, netbed
from support.signals import kill
from support.waiting import wait_until
from wgmap_agent.cli import doctor
from wgmap_agent.core.agent import SAVE_INTERVAL_S
from wgmap_agent.host.store import STATE
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads.nat_paths import wait_for_path

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]
ARRIVED = Outcome.ARRIVED
PROHIBITED = Outcome.PROHIBITED
# The two kinds of NAT leave "far" and "web" no path but the relay.
NATS = "--nat=a1=keep", "--nat=a4=symmetric"
TAGS = {"a1": "web", "a2": "db", "a3": "guest", "a4": "db"}
PORTS = ("icmp", "tcp/5432", "udp/5432")
SILENCE_S = 0.5  # the window in which a forbidden packet must not arrive
POLICY = rule("database", "web", "db", *PORTS)


@dataclass(frozen=True)
class Site:
    """A lab under POLICY. ``far`` is a second database, which ``web`` reaches through the relay."""

    lab: Lab
    web: AgentEntry
    db: AgentEntry
    guest: AgentEntry
    far: AgentEntry

    def policy(self, action: str, text: str, *options: str) -> Any:
        """Run ``wgmap policy diff`` or ``apply`` on a text."""
        path = self.lab.directory / "policy.toml"
        path.write_text(text)
        return json.loads(self.lab.wgmap("policy", action, str(path), *options, "--json"))

    def apply(self, text: str) -> None:
        self.policy("apply", text, "--yes")

    def enforce_policy(self) -> None:
        """Apply POLICY, and give web and db a direct tunnel."""
        self.apply(POLICY)
        assert all(map(self.tables, self.lab.file.agents)), "all hosts filter"
        # A denial under the policy of an earlier test may still be in web's cache.
        wait_until(lambda: self.lab.ping(self.web, self.db, wait_s=1), "web reaches db")
        asyncio.run(wait_for_path(self.web, self.db, "direct"))
        self.lab.settle()

    def kill_agent(self, agent: AgentEntry) -> None:
        kill(self.lab.agent(agent.name).pids["agent"])

    def is_tracking(self, agent: AgentEntry) -> bool:
        """Return whether a rule uses conntrack. The elements of unused sets do not count."""
        return "ct" in self.lab.run(agent.netns, "nft", "--terse", "list ruleset").split()

    def tables(self, agent: AgentEntry) -> list[str]:
        names = self.lab.run(agent.netns, "nft", "list tables").split()
        return [name for name in names if "_access" in name]


@pytest.fixture(scope="module")
def tagged_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with settling_lab(tmp_path_factory.mktemp("access"), "--servers=1", "--hosts=1", *NATS) as lab:
        for agent in lab.file.agents:
            lab.wgmap("peer", "set", agent.name, "--tag", TAGS[agent.name])
            never_limit_icmp(agent.netns)
        yield Site(lab, *lab.file.agents)


@pytest.fixture
def site(tagged_site: Site) -> Site:
    tagged_site.enforce_policy()
    return tagged_site


def outcome(source: AgentEntry, target: AgentEntry, service: str, family: int = 0) -> Outcome:
    return attempt(source.netns, target.netns, str(target.eids[family]), service)


@dataclass(frozen=True)
class Conversation:
    """The two sockets of a connection."""

    client: socket.socket
    server: socket.socket

    def directions(self, wait_s: float = SILENCE_S) -> int:
        """Send from both ends, and return in how many directions something arrives."""
        ends = self.client, self.server
        for end in ends:
            with suppress(OSError):
                end.recv(65535) if end.type == socket.SOCK_STREAM else drain(end)
        for end in ends:
            with suppress(OSError):
                end.send(b"x")
        time.sleep(wait_s)  # the window in which a cut connection must deliver nothing
        count = 0
        for end in ends:
            with suppress(OSError):
                count += bool(end.recv(65535))
        return count


@contextmanager
def conversation(source: AgentEntry, target: AgentEntry, service: str) -> Iterator[Conversation]:
    """Open a connection that works in both directions."""
    address = str(target.eids[0])
    protocol, port = service.split("/")
    with ExitStack() as stack:
        server = stack.enter_context(listening(target.netns, address, service))
        client = stack.enter_context(open_socket(source.netns, address, protocol))
        with suppress(BlockingIOError):
            client.connect((address, int(port)))
        if protocol == "udp":
            client.send(b"x")
        wait_until(lambda: select.select([server], [], [], 0)[0], f"{service} arrives")
        if protocol == "udp":
            server.connect(server.recvfrom(1)[1])
        else:
            server = stack.enter_context(server.accept()[0])
            server.setblocking(False)
        opened = Conversation(client, server)
        wait_until(lambda: opened.directions(0.1) == 2, f"{service} works")
        yield opened


def forbidden_arrivals(site: Site) -> int:
    """Send to a forbidden and to an allowed port until the latter receives; count the former's."""
    address = str(site.db.eids[0])
    with (
        listening(site.db.netns, address, "udp/22") as forbidden,
        listening(site.db.netns, address, "udp/5432") as allowed,
        open_socket(site.web.netns, address, "udp") as client,
    ):

        def has_arrived() -> bool:
            for port in (22, 5432):
                client.sendto(b"x", (address, port))
            return bool(select.select([allowed], [], [], 0.1)[0])

        wait_until(has_arrived, "the allowed port receives")
        return len(drain(forbidden))


@pytest.mark.parametrize("delay_ms", [0, *slow(20)])
def test_only_packets_that_a_rule_allows_arrive(site: Site, delay_ms: int) -> None:
    web = site.web
    db = site.db
    guest = site.guest
    cases = [
        (web, db, "tcp/5432", ARRIVED),
        (web, db, "udp/5432", ARRIVED),
        (web, db, "tcp/22", PROHIBITED),
        (web, db, "udp/22", PROHIBITED),
        (db, web, "tcp/5432", PROHIBITED),
        (guest, db, "udp/5432", PROHIBITED),
    ]
    with site.lab.underlay(delay_ms=delay_ms):
        for is_first_packet in (False, True):
            for source, target, service, expected in cases:
                for family in (0, 1):
                    if is_first_packet:
                        site.lab.forget(source, target)
                    case = source.name, service, family, is_first_packet
                    assert outcome(source, target, service, family) is expected, case
    assert site.lab.agent_status(guest)["peers"] == []
    assert site.lab.agent_status(db)["counters"]["packet_denied"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("family", [0, 1])
def test_fragments_are_filtered_like_their_whole_datagram(site: Site, family: int) -> None:
    ends = site.web.netns, site.db.netns, str(site.db.eids[family])
    assert attempt(*ends, "udp/5432", size=5000) is ARRIVED
    assert attempt(*ends, "udp/22", size=5000) is PROHIBITED


@pytest.mark.slow
def test_a_host_counts_the_connections_of_each_peer(site: Site) -> None:
    def is_counted() -> bool:
        assert outcome(site.web, site.db, "tcp/5432") is ARRIVED
        rules = site.lab.run(site.db.netns, "nft", "list ruleset")
        owner = re.search(rf"{site.web.eids[0]} : (\w+:\w+)", rules)
        return owner is not None and f"{owner[1]} limit rate" in rules

    wait_until(is_counted, "web has a share at db")


@pytest.mark.slow
def test_a_grant_is_withdrawn_at_a_host_whose_fragment_reassembly_queue_is_full(site: Site) -> None:
    """So many grants make each message about web longer than a packet."""
    ports = (f"tcp/{port}" for port in range(10_000, 10_240, 2))
    assert outcome(site.web, site.db, "tcp/5432") is ARRIVED, "the port is open"
    with full_reassembly_queues(site.lab, site.db.netns):
        site.apply(rule("database", "web", "db", "icmp", *ports))
        assert outcome(site.web, site.db, "tcp/10238") is ARRIVED, "db has the grants"
        assert outcome(site.web, site.db, "tcp/5432") is PROHIBITED, "the right ends"
    site.apply(POLICY)
    assert outcome(site.web, site.db, "tcp/5432") is ARRIVED, "the port is open again"


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [0, 20])
def test_relayed_packets_are_filtered_too(site: Site, delay_ms: int) -> None:
    with site.lab.underlay(delay_ms=delay_ms):
        assert outcome(site.web, site.far, "tcp/5432") is ARRIVED
        asyncio.run(wait_for_path(site.web, site.far, "relay"))
        for family in (0, 1):
            assert outcome(site.web, site.far, "udp/5432", family) is ARRIVED
            assert outcome(site.web, site.far, "udp/22", family) is PROHIBITED


@pytest.mark.parametrize(
    ("policy", "keeps"),
    [(rule("database", "web", "db", "icmp", "udp/5432"), ["icmp", "udp/5432"]), *slow(("", []))],
    ids=["a port", "the pair"],
)
def test_a_change_cuts_the_open_connections_that_diff_names(
    site: Site, policy: str, keeps: list[str]
) -> None:
    with (
        conversation(site.web, site.db, "tcp/5432") as tcp,
        conversation(site.web, site.db, "udp/5432") as udp,
    ):
        losses = site.policy("diff", policy)["losses"]
        [loss] = (each for each in losses if each["destination"] == site.db.name)
        assert (loss["source"], loss["keeps"]) == (site.web.name, keeps)
        assert "tcp/5432" in loss["loses"]

        site.apply(policy)
        assert tcp.directions() == 0, "the connection is cut"
        expected = 2 if keeps else 0
        wait_until(lambda: udp.directions() == expected, "the other one is as the policy says")
        assert tcp.directions() == 0, "the first silence was no stall of a busy machine"


@pytest.mark.slow
def test_doctor_names_the_table_that_cannot_be_loaded(site: Site) -> None:
    with Namespace(site.db.netns).entered():
        [finding] = (each for each in doctor.check(site.db.config) if each.check == "access rules")
    assert max(site.tables(site.db), key=len) in finding.detail


@pytest.mark.slow
def test_an_nftables_flush_opens_no_forbidden_port(site: Site) -> None:
    site.lab.run(site.db.netns, "nft", "flush ruleset")
    assert forbidden_arrivals(site) == 0
    wait_until(lambda: len(site.tables(site.db)) == 2, "the lasting table is back")


@pytest.mark.slow
def test_the_filter_outlives_the_agent_and_can_be_saved_and_loaded(
    site: Site, tmp_path: Path
) -> None:
    site.kill_agent(site.db)
    try:
        assert forbidden_arrivals(site) == 0
        saved = tmp_path / "ruleset.nft"
        saved.write_text("flush ruleset\n" + site.lab.run(site.db.netns, "nft", "list ruleset"))
        site.lab.run(site.db.netns, "nft", "-f", str(saved))
        assert forbidden_arrivals(site) == 0
    finally:
        site.lab.start_agents()
    assert forbidden_arrivals(site) == 0


@pytest.mark.slow
def test_a_restart_without_servers_keeps_the_last_grants(site: Site) -> None:
    lab = site.lab
    saved = site.db.state_dir / STATE
    site.apply(rule("database", "web", "db", *PORTS, "udp/22"))
    assert forbidden_arrivals(site), "the port is open"
    wait_until(lambda: "udp/22" in saved.read_text(), "the grant is saved")
    site.apply(POLICY)
    assert not forbidden_arrivals(site), "the port is closed"
    # The periodic save must not satisfy this wait.
    wait_until(lambda: "udp/22" not in saved.read_text(), "its end is saved", SAVE_INTERVAL_S / 2)
    kill(*lab.pids("ms1"))
    site.kill_agent(site.db)
    try:
        # As after a reboot, the kernel has neither tables nor tunnels.
        lab.run(site.db.netns, "ip", "link", "delete", site.db.data_interface)
        lab.run(site.db.netns, "nft", "flush ruleset")
        lab.start_agents()
        assert forbidden_arrivals(site) == 0
    finally:
        lab.start_servers()
        lab.wait_until_healthy()


@pytest.mark.slow
def test_the_policy_applies_to_containers_and_networks_behind_a_router(site: Site) -> None:
    lab = site.lab
    web = site.web.netns
    [host] = lab.file.hosts
    own = "10.66.200.1"
    lan = "10.66.50"
    container = "172.17.0"
    invitation = lab.wgmap("invite", "router", "--prefix", own, "--tag", "router")
    join = program("wgmap-agent"), "join", "--state-dir", str(host.state_dir)
    argv = "ip", "netns", "exec", host.netns, *join, "--route", f"{lan}.0/24"
    subprocess.run(argv, input=invitation, text=True, timeout=COMMAND_S, check=True)
    lab.wgmap("peer", "set", "router", "--route", f"{lan}.0/24")
    site.apply(
        rule("published", "web", "router", "tcp/8080")
        + rule("office", "web", f"router {lan}.0/25", "tcp/22")
        + rule("printer", f"router {lan}.200/32", "web", "udp/514")
    )
    with netbed("acl") as bed:
        router = Namespace(host.netns)
        behind = bed.namespace("lan")
        inside = [f"{lan}.2/24", f"{lan}.200/24", f"{container}.2/24"]
        bed.veth(router, behind, [f"{lan}.1/24", f"{container}.1/24"], inside)
        behind.ip("route", "add", "default", "via", f"{lan}.1")
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        never_limit_icmp(host.netns)
        ports = (
            f"tcp dport 8080 dnat to {container}.2:80; tcp dport 8081 dnat to {container}.2:8080"
        )
        chain = f"chain ports {{ type nat hook prerouting priority dstnat; {ports}; }}"
        router.run("nft", f"table ip containers {{ {chain}; }}")

        lab.settle()
        office = web, behind.name, f"{lan}.2"
        assert attempt(*office, "tcp/22") is ARRIVED, "the network is routed"
        assert attempt(*office, "tcp/8080") is PROHIBITED
        assert attempt(web, behind.name, f"{lan}.200", "tcp/22") is PROHIBITED
        assert attempt(web, host.netns, own, "tcp/22") is PROHIBITED
        assert attempt(web, behind.name, own, "tcp/8080", listen="tcp/80") is ARRIVED
        assert attempt(web, behind.name, own, "tcp/8081", listen="tcp/8080") is PROHIBITED

        syslog = behind.name, web, str(site.web.eids[0]), "udp/514"
        assert attempt(*syslog, source_address=f"{lan}.200") is ARRIVED
        assert attempt(*syslog, source_address=f"{lan}.2") is PROHIBITED


def test_a_first_policy_keeps_the_connections_that_it_allows(site: Site) -> None:
    site.lab.wgmap("policy", "remove", "--yes")
    wait_until(lambda: not any(map(site.is_tracking, (site.web, site.db))), "no host tracks")
    with (
        conversation(site.web, site.db, "tcp/5432") as allowed,
        conversation(site.web, site.db, "tcp/22") as forbidden,
    ):
        site.apply(POLICY)
        wait_until(lambda: allowed.directions(0.1) == 2, "the allowed connection goes on")
        assert forbidden.directions() == 0


@pytest.mark.slow
def test_without_a_policy_there_is_no_filter(site: Site) -> None:
    site.lab.wgmap("policy", "remove", "--yes")
    assert not site.tables(site.db), "the filter is gone"
    # An earlier denial may still be in the guest's cache.
    wait_until(lambda: outcome(site.guest, site.db, "tcp/22") is ARRIVED, "all reach all")
