"""The names of map servers are resolved outside the tunnels while an exit node is away."""

import socket
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path

import dns.message
import dns.rrset
import pytest

from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint
from wgmap_agent.host.names import underlay_dns


def test_dns_servers_on_loopback_are_not_queried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "# x\nnameserver 127.0.0.53\nsearch example\nnameserver 192.0.2.53\nnameserver\n"
    file = tmp_path / "resolv.conf"
    file.write_text(text)
    monkeypatch.setattr("wgmap.net.resolver.RESOLV_CONFS", (tmp_path / "missing", file, file))
    assert underlay_dns.configured_servers() == [ip_address("192.0.2.53")]


@pytest.mark.netns  # Only root may set a mark.
def test_a_name_is_queried_for_both_a_and_aaaa_records() -> None:
    records = {"A": ["192.0.2.1", "224.0.0.1"], "AAAA": ["2001:db8::1"]}
    with socket.socket(type=socket.SOCK_DGRAM) as server, ThreadPoolExecutor() as pool:
        server.bind(("127.0.0.1", 0))
        server.settimeout(TIMEOUT_S)
        endpoint = Endpoint(ip_address("127.0.0.1"), server.getsockname()[1])
        result = pool.submit(underlay_dns.ask, [endpoint], "ms1.example", 4342)
        for kind, texts in records.items():
            data, client = server.recvfrom(512)
            reply = dns.message.make_response(dns.message.from_wire(data))
            reply.answer = [dns.rrset.from_text_list("ms1.example.", 5, "IN", kind, texts)]
            server.sendto(reply.to_wire(), client)
        assert [*map(str, result.result())] == ["192.0.2.1", "2001:db8::1"]
