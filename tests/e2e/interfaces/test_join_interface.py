"""Through the temporary tunnel of a join, a server reaches only the socket that has asked it."""

import asyncio
import select
from ipaddress import IPv6Address

import pytest

from support.netns import netbed
from support.waiting import TIMEOUT_S
from wgmap.addresses import HostPort
from wgmap.cli import join_client
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.udp import open_socket
from wgmap.protocol.joining import Invitation, InvitedServer, JoinAnswer, Request, Status, encode
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.config import CONTROL_PORT

pytestmark = pytest.mark.netns
ANY = IPv6Address("::")
SERVICE_PORT = 111


@pytest.mark.guarantee
async def test_a_server_reaches_no_service_of_a_joining_host(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_client, "ATTEMPT_TIMEOUTS_S", (TIMEOUT_S,))
    key = PrivateKey.generate()
    invited = InvitedServer(bytes(key.public), (HostPort("192.0.2.1", CONTROL_PORT),), host=1)
    invitation = Invitation(
        bytes(16), expires=0, tunnels=1, prefix=0xFD77 << 48, servers=(invited,)
    )
    [host_key] = invitation.private_keys()
    answer = JoinAnswer(Status.JOINED, "welcome")
    with netbed("ji") as bed:
        server, host = bed.namespace("s"), bed.namespace("h")
        bed.veth(server, host, ["192.0.2.1/24"], ["192.0.2.2/24"])
        with server.entered():
            tunnel = await backend.open(bed.name("c"))
            responder = open_socket(ANY, LISP_PORT)
        peer = PeerConfig(host_key.public, allowed_ips=(invitation.network,))
        await tunnel.configure(InterfaceConfig(key, listen_port=CONTROL_PORT, peers=(peer,)))
        await tunnel.close()
        server.ip("addr", "add", "fd77::1/64", "dev", tunnel.name, "nodad")
        server.ip("link", "set", tunnel.name, "up")

        async def attack_and_answer() -> None:
            _, asker = await asyncio.get_running_loop().sock_recvfrom(responder, 2000)
            responder.sendto(b"attack", (asker[0], SERVICE_PORT))
            responder.sendto(encode(answer), asker)

        with responder, host.entered(), open_socket(ANY, SERVICE_PORT) as service:
            request = Request(bytes(host_key.public), "h1")
            asking = join_client.ask(invitation, bed.name("+"), request)
            received, _ = await asyncio.gather(asking, attack_and_answer())
            assert received == answer
            assert not select.select([service], [], [], 0)[0]
        assert host.run("nft", "list tables") == ""
