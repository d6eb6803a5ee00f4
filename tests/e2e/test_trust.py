"""Attacks by an enrolled agent, an underlay neighbour and a local user fail.

Each test has a control, which shows that the legitimate form of the same attempt succeeds.
"""

import itertools
import json
import select
import socket
import time
from contextlib import suppress

import pytest

from support.builders.forged_packets import send_frame, udp6_frame
from support.lab import Lab
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import IPAddress, host_prefix
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    LISP_PORT,
    Eid,
    Locator,
    MapNotify,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.protocol.parts import Reassembly
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.lab.namespace import socket_in

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]

FORGED_KEY = bytes(range(32))
ETH_P_IPV6 = 0x86DD
IP_FREEBIND = 15  # linux/in.h; it requires no privilege
# The tests share a lab, and each registration needs a greater nonce than its agent has reached.
NONCES = itertools.count(1 << 40, 1 << 20)


def control_socket(agent: AgentEntry) -> socket.socket:
    """Return a socket of a hostile program on an enrolled host, next to its agent."""
    sock = socket_in(agent.netns, socket.AF_INET6)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, agent.control_interface.encode())
    sock.bind((str(agent.control), 0))
    return sock


def exchange(
    sender: socket.socket,
    server: ServerEntry,
    message: MapRequest | MapRegister,
    wait_s: float = TIMEOUT_S,
) -> MapReply | MapNotify | None:
    """Repeat a message until its nonce is answered; return None after ``wait_s``."""
    deadline = time.monotonic() + wait_s
    reassembly = Reassembly()
    while time.monotonic() < deadline:
        sender.sendto(encode(message), (str(server.control), LISP_PORT))
        while select.select([sender], [], [], 0.3)[0]:
            data = reassembly.add(sender.recv(65535), server.name)
            answer = decode(data) if data else None
            if isinstance(answer, MapReply | MapNotify) and answer.nonce == message.nonce:
                return answer
    return None


def request(eid: IPAddress, agent: AgentEntry, nonce: int) -> MapRequest:
    return MapRequest(nonce, (agent.control,), (RequestRecord(Eid(host_prefix(eid))),))


def forged_record(eid: IPAddress, address: IPAddress) -> Record:
    at = Locator(address, 51820, FORGED_KEY)
    return Record(Eid(host_prefix(eid)), (at,), ttl_minutes=60, authoritative=True, version=4000)


def register_own_prefixes(agent: AgentEntry, server: ServerEntry) -> None:
    """Register an agent's mappings again with a new nonce, and wait until that is committed."""
    with control_socket(agent) as sender:
        own = exchange(sender, server, request(agent.eids[0], agent, next(NONCES)))
        assert isinstance(own, MapReply), "the control tunnel carries the hostile program"
        same = tuple(
            Record(r.eid, own.records[0].locators, ttl_minutes=r.ttl_minutes)
            for r in own.records
            if r.locators
        )
        assert isinstance(exchange(sender, server, MapRegister(next(NONCES), same)), MapNotify)


def test_an_agent_registers_its_own_prefix_and_no_others(lab: Lab) -> None:
    attacker = lab.file.agents[0]
    victim = lab.file.agents[1]
    server = lab.file.servers[0]
    before = lab.resolve(victim.eids[0])
    with control_socket(attacker) as sender:
        stolen = MapRegister(next(NONCES), (forged_record(victim.eids[0], attacker.underlay[0]),))
        assert exchange(sender, server, stolen, wait_s=2) is None
    # The control: its own prefixes, in the same way, are acknowledged.
    register_own_prefixes(attacker, server)
    after = lab.resolve(victim.eids[0])
    assert (after["key"], after["version"]) == (before["key"], before["version"])


def test_an_agent_reaches_neither_raft_nor_the_admin_api(lab: Lab) -> None:
    agent = lab.file.agents[0]
    server = lab.file.servers[0]
    other = lab.file.servers[1]
    targets = [server.mesh, server.control, server.underlay]
    wait_until(lambda: connects(other.netns, server.mesh, 4343), "another server reaches Raft")
    assert [at for at in targets if connects(agent.netns, at, 4343)] == []
    listening = lab.run(server.netns, "ss", "-Htln").splitlines()
    assert [line.split()[3] for line in listening if ":4343" not in line] == []
    assert server.admin_socket.stat().st_mode & 0o007 == 0


def connects(netns: str, address: IPAddress, port: int) -> bool:
    """Return whether a TCP connection is accepted within a second."""
    with socket_in(netns, family_of(address), socket.SOCK_STREAM) as client:
        client.settimeout(1)
        try:
            client.connect((str(address), port))
        except OSError:
            return False
        return True


def test_an_agent_cannot_send_a_notification_to_another_agent(lab: Lab) -> None:
    attacker, victim, third = lab.file.agents[:3]
    push = encode(MapNotify(7, (forged_record(third.eids[0], attacker.underlay[0]),)))
    lab.ping(attacker, victim)  # Their data tunnel is one more path to try.
    # No peer has that address. wireguard-go drops the packet, and the kernel also reports that.
    with control_socket(attacker) as inside, suppress(OSError):
        inside.sendto(push, (str(victim.control), LISP_PORT))
    for address in (victim.control, victim.eids[1], *victim.underlay):
        with socket_in(attacker.netns, family_of(address)) as outside:
            try:
                outside.sendto(push, (str(address), LISP_PORT))
            except OSError:
                continue  # no route: refused before it left
    assert_refused(lab, victim, third)


def test_a_neighbour_that_spoofs_a_servers_address_cannot_send_notifications(lab: Lab) -> None:
    neighbour, victim, third = lab.file.agents[:3]
    server = lab.file.servers[0]
    push = encode(MapNotify(9, (forged_record(third.eids[0], neighbour.underlay[0]),)))
    macs = (mac(lab, neighbour), mac(lab, victim))
    forged = (server.control, LISP_PORT)
    frame = udp6_frame(macs, forged, (victim.control, LISP_PORT), push)
    with socket_in(victim.netns, socket.AF_PACKET) as witness:
        # The control: a packet socket gets the frame before the agent's rules do.
        witness.bind((victim.underlay_port, ETH_P_IPV6))
        witness.settimeout(TIMEOUT_S)
        send_frame(neighbour.netns, neighbour.underlay_port, frame)
        wait_until(lambda: witness.recv(2000).endswith(push), "the forged frame reaches the host")
    assert_refused(lab, victim, third)


def test_a_local_user_of_a_server_cannot_register_for_a_peer(lab: Lab) -> None:
    server = lab.file.servers[0]
    victim = lab.file.agents[1]
    before = lab.resolve(victim.eids[0])
    # Every peer may register its control address, so only the source address is forged.
    record = forged_record(victim.eids[0], victim.control)
    register = encode(MapRegister(1 << 62, (record,)))
    with (
        socket_in(server.netns, socket.AF_INET6) as forger,
        socket_in(server.netns, socket.AF_INET6) as witness,
    ):
        witness.bind((str(server.control), LISP_PORT + 1))
        forger.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        forger.bind((str(victim.control), 0))
        for port in (LISP_PORT, LISP_PORT + 1):
            forger.sendto(register, (str(server.control), port))
        # The control: Linux delivers such packets to a socket that is bound to an address only.
        assert select.select([witness], [], [], TIMEOUT_S)[0]
    # The server commits in order, so the forgery would be committed before this registration.
    register_own_prefixes(lab.file.agents[0], server)
    after = lab.resolve(victim.eids[0])
    assert (after["key"], after["version"]) == (before["key"], before["version"])


def assert_refused(lab: Lab, victim: AgentEntry, third: AgentEntry) -> None:
    """Check that the victim does not have the forged key, after it has handled later messages."""
    assert lab.ping(victim, third) is not None, "the true mapping of the third is what counts"
    shown = lab.run(victim.netns, "wg", "show", victim.data_interface, "peers")
    key = str(PublicKey(FORGED_KEY))
    assert key not in shown
    assert key not in json.dumps(lab.agent_status(victim))


def family_of(address: IPAddress) -> socket.AddressFamily:
    return socket.AF_INET if address.version == 4 else socket.AF_INET6


def mac(lab: Lab, agent: AgentEntry) -> bytes:
    text = lab.run(agent.netns, "cat", f"/sys/class/net/{agent.underlay_port}/address")
    return bytes.fromhex(text.strip().replace(":", ""))


def test_the_tests_port_check_detects_open_ports(lab: Lab) -> None:
    server = lab.file.servers[0]
    agent = lab.file.agents[0]
    with socket_in(server.netns, socket.AF_INET, socket.SOCK_STREAM) as listener:
        listener.bind((str(server.underlay), 4999))
        listener.listen()
        assert connects(agent.netns, server.underlay, 4999)
    assert not connects(agent.netns, server.underlay, 4999)
