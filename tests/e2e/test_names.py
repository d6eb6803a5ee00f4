"""Every host resolves peers' names, and repeats its last answers while no server responds."""

import socket
from contextlib import AbstractContextManager
from typing import Any

import dns.message
import dns.query
import pytest
from dns.rcode import NOERROR, NXDOMAIN, REFUSED, SERVFAIL

from support.lab import Lab, execute, program
from support.lanes import slow
from support.name_contacts import assert_query_sets_up_tunnel, count_name_contacts
from support.netns import Namespace, paused
from support.waiting import TIMEOUT_S
from wgmap.protocol.dns import DNS_PORT
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry

pytestmark = pytest.mark.netns


def ask(agent: AgentEntry, name: str, kind: str = "A") -> tuple[int, list[str]]:
    """Query the agent as the host's resolver does; return the code and the answers."""
    with Namespace(agent.netns).entered():
        message = dns.query.udp(dns.message.make_query(name, kind), str(LISTEN), timeout=TIMEOUT_S)
    return message.rcode(), [str(data) for rrset in message.answer for data in rrset]


def stopped(*servers: ServerEntry) -> AbstractContextManager[None]:
    """Pause the responders of these servers."""
    pids = [server.pids["responder"] for server in servers]
    return paused(*filter(None, pids))


@pytest.mark.guarantee
def test_a_host_knows_its_peers_by_name_and_forwards_no_other_query(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    four, six = map(str, target.eids)
    name = f"{target.name}.wgmap"
    assert ask(source, name, "A") == (NOERROR, [four])
    assert ask(source, name, "AAAA") == (NOERROR, [six])
    for address in target.eids:
        assert ask(source, address.reverse_pointer, "PTR") == (NOERROR, [f"{name}."])
    assert ask(source, "nobody.wgmap") == (NXDOMAIN, [])
    for foreign in ("www.example.org", "wgmap.example.org", "1.2.0.192.in-addr.arpa"):
        assert ask(source, foreign) == (REFUSED, [])


def test_a_programs_dns_query_for_a_peer_sets_up_the_tunnel(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    assert_query_sets_up_tunnel(lab, source, target, lambda: ask(source, f"{target.name}.wgmap"))


@pytest.mark.slow
def test_resolving_a_name_for_an_agent_command_sets_up_no_tunnel(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    lab.forget(source, target)
    before = count_name_contacts(lab, source)
    result = execute(program("wgmap-agent"), "--socket", str(source.socket), "resolve", target.name)
    assert str(target.eids[0]) in result.stdout
    assert count_name_contacts(lab, source) == before


def test_names_are_found_over_udp_and_tcp_beside_another_dns_server(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    query = dns.message.make_query(f"{target.name}.wgmap", "A")
    with (
        Namespace(source.netns).entered(),
        socket.socket(type=socket.SOCK_DGRAM) as other_udp,
        socket.socket() as other_tcp,
    ):
        for other in (other_udp, other_tcp):
            other.bind(("", DNS_PORT))
        other_tcp.listen()
        for transport in (dns.query.udp, dns.query.tcp):
            [[record]] = transport(query, str(LISTEN), timeout=TIMEOUT_S).answer
            assert str(record) == str(target.eids[0])


@pytest.mark.slow
def test_no_datagram_to_the_dns_port_crashes_an_agent(lab: Lab) -> None:
    agent = lab.file.agents[0]
    query = dns.message.make_query("a1.wgmap", "A")
    chaos = dns.message.make_query("a1.wgmap", "A", "CH")
    answer = dns.message.make_response(query)
    with Namespace(agent.netns).entered():
        sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with sender:
        for data in (b"", b"\xff" * 40, query.to_wire()[:20], chaos.to_wire(), answer.to_wire()):
            sender.sendto(data, (str(LISTEN), DNS_PORT))
    assert ask(agent, "a1.wgmap") == (NOERROR, [str(agent.eids[0])])
    assert (lab.agent_status(agent) or {})["registered"], "it is still the same one"


@pytest.mark.parametrize("name", ["a2", *slow("a2.wgmap")])
def test_commands_accept_peer_names_in_place_of_addresses(lab: Lab, name: str) -> None:
    source, target = lab.file.agents[:2]
    for command in ("resolve", "trace", "forget"):
        by_name: Any = execute(
            program("wgmap-agent"), "--socket", str(source.socket), command, name
        )
        assert str(target.eids[0]) in by_name.stdout, by_name.stderr
    for command in ("resolve", "trace"):
        assert str(target.eids[0]) in lab.wgmap(command, name)


@pytest.mark.slow
def test_names_are_resolved_while_servers_are_paused(lab: Lab) -> None:
    source, _, target, _ = lab.file.agents
    servers = lab.file.servers
    name = f"{target.name}.wgmap"
    known = ask(source, name)
    with stopped(*servers[:2]):
        # No test has sent this query before, so the answer comes from the third server.
        assert ask(source, name, "AAAA") == (NOERROR, [str(target.eids[1])])
    with stopped(*servers):
        assert ask(source, name) == known, "the last answer counts"
        assert ask(source, "nobody-asked-before.wgmap") == (SERVFAIL, [])
