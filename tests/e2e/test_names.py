"""Peers have names on every host, for as long as one map server answers and after that."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import dns.message
import dns.query
import pytest
from dns.rcode import NOERROR, NXDOMAIN, REFUSED, SERVFAIL

from support.lab import Lab, execute, program
from support.lanes import slow
from support.netns import Namespace
from wgmap.clock import now
from wgmap.protocol.dns import DNS_PORT
from wgmap_agent.host.dns import HEDGE_S, LISTEN, ROUNDS
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]


def ask(agent: AgentEntry, name: str, kind: str = "A") -> tuple[int, list[str]]:
    """Ask as the host's own resolver does."""
    with Namespace(agent.netns).entered():
        message = dns.query.udp(dns.message.make_query(name, kind), str(LISTEN), timeout=10)
    return message.rcode(), [str(one) for found in message.answer for one in found]


@contextmanager
def stopped(*servers: ServerEntry) -> Iterator[None]:
    """Have servers say nothing for a moment."""
    pids = [one.pids["responder"] or 0 for one in servers]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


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


@pytest.mark.slow
def test_no_datagram_ends_an_agent(lab: Lab) -> None:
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
def test_programs_take_names_for_addresses(lab: Lab, name: str) -> None:
    source, target = lab.file.agents[:2]
    for command in ("resolve", "trace", "forget"):
        by_name: Any = execute(
            program("wgmap-agent"), "--socket", str(source.socket), command, name
        )
        assert str(target.eids[0]) in by_name.stdout, by_name.stderr
    for command in ("resolve", "trace"):
        assert str(target.eids[0]) in lab.wgmap(command, name)


def test_servers_that_are_away_delay_no_name(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    servers, name = lab.file.servers, f"{target.name}.wgmap"
    known = ask(source, name)
    round_s = HEDGE_S * len(servers)
    with stopped(*servers[:2]):
        began = now()
        assert ask(source, name, "AAAA") == (NOERROR, [str(target.eids[1])])
        assert now() - began < round_s * 2**ROUNDS, "it waited for those that are away"
    with stopped(*servers):
        assert ask(source, name) == known, "the last answer counts"
        assert ask(source, "nobody-asked-before.wgmap") == (SERVFAIL, [])
