"""Stock devices behind a NAT, with wg-quick and the printed file, and a pair of gateways.

a1 and a2 are the members of an exit group with a LAN, and a3 is a host. Each test leaves a1 as the
holder. Controls stop a member's agent, so that it cannot repair the chains that they empty.
tests/sim/test_gateways.py has the gateway's decisions.
"""

import asyncio
import base64
import json
import os
import re
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from ipaddress import IPv4Address, ip_address
from typing import Any

import pytest

from formats.stored import entries_in
from support.connections import never_limit_icmp, open_socket
from support.lab import Lab, program, running_lab
from support.lanes import drill
from support.netns import paused
from support.owned_twins import empty_twin_chain
from support.signals import kill
from support.waiting import TIME_SCALE, TIMEOUT_S, eventually, wait_until
from wgmap.addresses import Endpoint
from wgmap.clock import wall_time
from wgmap.net.rawport import build_packet
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.cli.config_file import set_option
from wgmap_agent.gateway import table
from wgmap_agent.host.desired import MAX_LINK_ROUTES
from wgmap_agent.host.firewall.table import table_name
from wgmap_chaos.crowd import noise
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.observation import wireguard_pids
from wgmap_chaos.lab.ping import REPLY, first_reply_ms, ping
from wgmap_chaos.lab.topology import FLOATING, PRINTER, PUBLIC, RESOLVERS
from wgmap_chaos.workloads import initiations
from wgmap_chaos.workloads.flow import Flow
from wgmap_chaos.workloads.initiations import Kind
from wgmap_cluster.state import entries, rows

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(600 * TIME_SCALE)]
OPTIONS = "--servers=1", "--agents=3", "--group=access=a1,a2", "--devices=2", "--lan", "--exit"
SILENCE_S = 0.3  # the window in which a forbidden packet must not arrive
TAI_OFFSET_S = 10  # WireGuard adds this to the wall time in its timestamps.
PROBE_PORT = 9
PROBES = f"udp dport {PROBE_PORT}"
INITIATIONS = "meta l4proto udp @th,64,32 0x01000000"
Count = Callable[[], int]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("gateway"), *OPTIONS, "--patient") as lab:
        never_limit_icmp(lab.netns("a1"))
        lab.wgmap("peer", "set", lab.devices[0].name, "--exit")
        yield lab


@pytest.fixture
def phone(site: Lab) -> StockDevice:
    """A device that is connected, and known to the standby."""
    device = site.devices[0]
    wait_for_reply(device.netns, site.agent("a3").eids[0])
    wait_until(lambda: device.key in endpoints(site, "a2"), "the standby knows the device")
    return device


def gateway(lab: Lab, name: str) -> Any:
    return (lab.agent_status(lab.agent(name)) or {}).get("gateway") or {}


def problems(lab: Lab, name: str) -> str:
    return json.dumps(lab.agent_status(lab.agent(name))["problems"])


def interface(lab: Lab, name: str) -> str:
    return str(lab.agent(name).gateway_interface)


def endpoints(lab: Lab, name: str) -> dict[PublicKey, str]:
    output = lab.run(lab.netns(name), "wg", "show", interface(lab, name), "endpoints", check=False)
    return {PublicKey.parse(key): where for key, where in re.findall(r"(\S{44})\t(\S+)", output)}


def wait_for_reply(netns: str, address: object) -> None:
    wait_until(lambda: first_reply_ms(netns, str(address), 0.5), f"{netns} reaches {address}")


def set_peer(lab: Lab, device: StockDevice, *settings: str) -> None:
    lab.run(device.netns, "wg", "set", device.entry.interface, "peer", lab.group.key, *settings)


def reconnect(device: StockDevice) -> None:
    device.down()
    device.up()


def forget(lab: Lab, device: StockDevice) -> None:
    """Switch a device off, and make both members forget it."""
    device.down()
    lab.wgmap("peer", "suspend", device.name)
    for name in ("a1", "a2"):
        wait_until(lambda name=name: device.key not in endpoints(lab, name))
    lab.wgmap("peer", "resume", device.name)


def writes(lab: Lab) -> list[type[rows.Row]]:
    """Return the types of the log's rows, without those of ticks, renewals, presence and usage."""
    background = rows.Cluster, rows.Registration, rows.Presence, rows.Event, rows.Usage, rows.Epoch
    stored = entries_in(lab.file.server("ms1").state_dir)
    kinds = (type(row) for _, entry in stored for row in entries.decode(entry).rows)
    return [kind for kind in kinds if kind not in background]


def move(lab: Lab, name: str) -> None:
    lab.floating.move(name)
    wait_until(lambda: gateway(lab, name)["is_active"], f"{name} holds the group")


def send(
    netns: str, address: object, port: int = PROBE_PORT, data: bytes = b"x", source: str = ""
) -> None:
    with open_socket(netns, str(address), "udp") as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        sock.bind((source, 0))
        sock.sendto(data, (str(address), port))


def initiation(lab: Lab, device: StockDevice) -> bytes:
    """Return an initiation that is newer than all that the device has sent."""
    timestamp = wall_time() + TAI_OFFSET_S
    return noise.Handshake(device.private_key, PublicKey.parse(lab.group.key), timestamp).message


@contextmanager
def counting(netns: str, hook: str, match: str, verdict: str = "") -> Iterator[Count]:
    """Count the packets that have passed all other chains of a hook."""
    host = Namespace(netns)
    chain = f"type filter hook {hook} priority 20000; {match} counter {verdict};"
    name = f"inet test_{hook}"
    host.run("nft", f"table {name} {{ chain watch {{ {chain} }}; }}")
    try:
        yield lambda: int(re.findall(r"packets (\d+)", host.run("nft", f"list table {name}"))[0])
    finally:
        host.run("nft", f"delete table {name}")


@contextmanager
def without(lab: Lab, name: str, *chains: str) -> Iterator[None]:
    """Empty chains of a member's gateway table, or with ``agent/`` of its agent's table."""
    member = lab.agent(name)
    main = table_name(member.tun)
    places = [
        f"{main} {chain.removeprefix('agent/')}" if "/" in chain else f"{main}_gateway {chain}"
        for chain in chains
    ]

    def rules() -> list[str]:
        return [lab.run(member.netns, "nft", f"list chain inet {place}") for place in places]

    pid = member.pids["agent"]
    assert pid is not None

    def is_at_rest() -> bool:
        """Return whether the agent runs no nft, which would go on during the pause."""
        for _ in range(5):
            if lab.run(member.netns, "sh", "-c", f"pgrep --parent {pid} --exact nft || true"):
                return False
            time.sleep(SILENCE_S / 3)
        return True

    wait_until(is_at_rest, "the agent has written its rules")
    with paused(pid):
        lab.run(member.netns, "nft", "; ".join(f"flush chain inet {place}" for place in places))
        for place in places:
            empty_twin_chain(Namespace(member.netns), pid, *place.split())
        emptied = set(rules())
        yield
    # The new rules may differ from the former ones, because they follow the member's routes.
    wait_until(lambda: emptied.isdisjoint(rules()), "the agent repairs its rules")


def assert_stopped_by(
    lab: Lab, chains: list[str], attack: Callable[[], object], count: Count, member: str = "a1"
) -> None:
    """Assert that an attack fails, and that it succeeds without these chains of a member."""
    for _ in range(3):
        attack()
        time.sleep(SILENCE_S / 3)  # No packet may arrive in this window.
    assert count() == 0

    def succeeds() -> bool:
        attack()
        return count() > 0

    with without(lab, member, *chains):
        wait_until(succeeds, f"the attack succeeds without {chains}")


@contextmanager
def routing(lab: Lab, device: StockDevice, address: object) -> Iterator[None]:
    """Make a device send one more address into its tunnel."""
    set_peer(lab, device, "allowed-ips", "0.0.0.0/0,::/0")
    route = str(address), "dev", device.entry.interface
    Namespace(device.netns).ip("route", "add", *route)
    try:
        yield
    finally:
        Namespace(device.netns).ip("route", "delete", *route)


# Reachability


def test_a_connected_device_is_online(site: Lab, phone: StockDevice) -> None:
    wait_until(lambda: phone.name in site.wgmap("peer", "list", "--online"), "the servers know")


def test_a_devices_byte_counters_survive_the_removal_of_its_wireguard_peer(
    site: Lab, phone: StockDevice
) -> None:
    def reported_in() -> int:
        rows = json.loads(site.wgmap("usage", "--devices", "--json"))
        return next(row["reported_in"] or 0 for row in rows if row["device"] == phone.name)

    def upload(kilobytes: int) -> None:
        expected = reported_in() + 1000 * kilobytes
        for _ in range(kilobytes):
            send(phone.netns, site.agent("a3").eids[0], data=bytes(1000))
        wait_for_reply(phone.netns, site.agent("a3").eids[0])
        phone.down()
        phone.up()  # A new session is hinted at once, and the next repetition may be 45 s away.
        wait_until(lambda: reported_in() >= expected, "the gateway reports the bytes")

    upload(30)
    forget(site, phone)
    phone.up()
    wait_for_reply(phone.netns, site.agent("a3").eids[0])
    upload(10)
    assert reported_in() >= 40_000


def test_a_device_and_the_overlay_reach_each_other(site: Lab, phone: StockDevice) -> None:
    hosts = [eid for agent in site.file.agents for eid in agent.eids]
    for address in (*hosts, *RESOLVERS, PRINTER):
        assert phone.ping(address) is not None, address
    for agent in site.file.agents:
        for address in phone.addresses:
            assert first_reply_ms(agent.netns, str(address), TIMEOUT_S), (agent.name, address)
    assert phone.ping("a3") is not None
    full_size = "-s1252", "-Mdo"
    assert first_reply_ms(site.netns("a3"), str(phone.addresses[0]), TIMEOUT_S, *full_size)
    member = site.agent("a1")
    status = site.run(member.netns, program("wgmap-agent"), "status", f"--socket={member.socket}")
    assert "gateway: active for access" in status
    assert "healthy" in status


def test_two_devices_reach_each_other_without_redirects(site: Lab, phone: StockDevice) -> None:
    other = site.devices[1]
    wait_for_reply(other.netns, RESOLVERS[0])
    assert all(phone.ping(address) is not None for address in other.addresses)
    target = str(other.addresses[0]), PROBE_PORT
    # All packets are of one flow, because NAT drops a redirect for the first packet of any.
    with (
        open_socket(phone.netns, target[0], "udp") as flow,
        counting(phone.netns, "prerouting", "icmp type redirect") as redirects,
    ):
        assert_stopped_by(site, ["output"], lambda: flow.sendto(b"x", target), redirects)


def test_a_packet_to_an_absent_device_gets_an_error(site: Lab, phone: StockDevice) -> None:
    for resolver in RESOLVERS:
        for netns in (site.netns("a3"), phone.netns):
            output = site.run(netns, "ping", "-nc1", "-W20", str(resolver + 999), check=False)
            assert "unreachable" in output.lower()


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_a_devices_first_handshake_is_answered_without_a_write_to_the_clusters_log(
    site: Lab, delay_ms: int
) -> None:
    device = site.devices[1]
    start = len(writes(site))
    forget(site, device)
    before = writes(site)
    assert rows.Peer in before[start:]  # The control: writes are seen.
    with (
        site.underlay(delay_ms=delay_ms),
        counting(site.group.home_netns, "forward", INITIATIONS) as sent,
    ):
        device.up()
        assert device.ping(RESOLVERS[0]) is not None
        assert sent() == 1
    wait_until(lambda: device.key in endpoints(site, "a2"), "the standby knows the device")
    assert writes(site) == before


def test_an_exit_forwards_to_the_internet(site: Lab, phone: StockDevice) -> None:
    for address in PUBLIC:
        with routing(site, phone, address):
            assert phone.ping(address) is not None


def test_a_device_without_exit_loses_the_internet_also_in_an_open_flow(
    site: Lab, phone: StockDevice
) -> None:
    web = str(PUBLIC[0])
    member = site.netns("a1")
    with (
        routing(site, phone, web),
        open_socket(site.group.internet_netns, web, "udp") as server,
        open_socket(phone.netns, web, "udp") as client,
    ):
        server.bind((web, PROBE_PORT))
        server.settimeout(TIMEOUT_S)
        client.settimeout(TIMEOUT_S)
        client.sendto(b"out", (web, PROBE_PORT))
        _, translated = server.recvfrom(16)
        server.sendto(b"in", translated)
        assert client.recv(16) == b"in"
        site.wgmap("peer", "set", phone.name, "--no-exit")
        try:
            wait_until(lambda: phone.ping(web, wait_s=1) is None, "the Internet is closed")
            site.run(member, "nft", "flush ruleset")
            wait_until(lambda: "chain from_internet" in site.run(member, "nft", "list ruleset"))
            client.sendto(b"out", (web, PROBE_PORT))
            server.sendto(b"in", translated)
            wait_for_reply(phone.netns, site.agent("a3").eids[0])
            for end in (server, client):
                end.settimeout(SILENCE_S)
                with pytest.raises(TimeoutError):
                    end.recv(16)
        finally:
            site.wgmap("peer", "set", phone.name, "--exit")
        wait_for_reply(phone.netns, web)


def test_too_many_local_networks_disable_the_exit(site: Lab, phone: StockDevice) -> None:
    member = Namespace(site.plan.agents[0].netns)
    link = site.plan.agents[0].port.host
    routes = (f"route add 2a00:{n:x}::1 dev {link} proto ra\n" for n in range(MAX_LINK_ROUTES))
    address = PUBLIC[0]
    with routing(site, phone, address):
        assert phone.ping(address) is not None
        member.run("ip", "-batch", "-", text="".join(routes))
        try:
            wait_until(lambda: phone.ping(address, wait_s=1) is None, "the exit is closed")
        finally:
            member.ip("-6", "route", "flush", "proto", "ra")
        wait_until(lambda: phone.ping(address, wait_s=1) is not None, "the exit is open")


# Attacks


def test_a_device_reaches_no_other_network_of_the_gateway(site: Lab, phone: StockDevice) -> None:
    member = site.plan.agents[0]
    private = "10.9.0.9"
    Namespace(member.netns).ip("route", "add", private, "via", str(PRINTER))
    server = site.server("ms1")
    for address, hook, chains in (
        (private, "postrouting", ["destinations", "from_devices"]),
        (site.addresses("a3")[0], "postrouting", ["from_devices"]),
        (site.addresses("a1")[0], "input", ["for_host"]),
        (server.control, "postrouting", ["destinations", "from_devices", "agent/control"]),
    ):
        with routing(site, phone, address), counting(member.netns, hook, PROBES) as passed:
            assert_stopped_by(site, chains, lambda to=address: send(phone.netns, to), passed)


def test_the_address_of_a_device_cannot_be_spoofed(site: Lab, phone: StockDevice) -> None:
    internet = site.group.internet_netns
    stolen = str(site.devices[1].addresses[0])
    Namespace(internet).ip("route", "add", "10.66.0.0/16", "via", str(FLOATING))

    def forge() -> None:
        send(phone.netns, PRINTER, source=stolen)
        send(internet, PRINTER, source=stolen)

    with counting(str(site.group.lan_netns), "input", PROBES) as arrived:
        assert_stopped_by(site, ["agent/prerouting"], forge, arrived)
    with counting(site.netns("a1"), "postrouting", PROBES) as arrived:
        address = phone.addresses[0]
        assert_stopped_by(site, ["to_devices"], lambda: send(internet, address), arrived)


def test_packets_to_devices_never_follow_another_route(site: Lab) -> None:
    """A holder whose gateway cannot start has only such routes."""
    member = Namespace(site.netns("a1"))
    route = str(RESOLVERS[0] + 998), "via", str(site.addresses("a3")[0])
    member.ip("route", "add", *route)
    with counting(member.name, "postrouting", PROBES, "drop") as leaked:
        assert_stopped_by(
            site, ["agent/to_links"], lambda: send(site.netns("a3"), route[0]), leaked
        )
    member.ip("route", "delete", *route)


def test_no_tunnel_runs_inside_a_tunnel(site: Lab, phone: StockDevice) -> None:
    inner = site.devices[1]
    wait_for_reply(inner.netns, RESOLVERS[0])
    inner.down()

    def initiate() -> None:
        send(phone.netns, RESOLVERS[0], site.group.port, initiation(site, inner))

    def is_inside() -> bool:
        return endpoints(site, "a1")[inner.key].startswith(f"{phone.addresses[0]}:")

    assert_stopped_by(site, ["port"], initiate, is_inside)
    # The endpoint is now in the pool, as if the device had forged its source.
    device_interface = interface(site, "a1")
    looping = f'oifname "{device_interface}" udp sport {site.group.port}'
    with counting(site.netns("a1"), "postrouting", looping, "drop") as looped:

        def provoke() -> None:
            send(site.netns("a1"), "127.0.0.1", site.group.port, initiation(site, inner))
            where = f"{phone.addresses[0]}:9"
            site.run(
                site.netns("a1"),
                "wg",
                "set",
                interface(site, "a1"),
                "peer",
                str(inner.key),
                "endpoint",
                where,
            )
            send(site.netns("a1"), inner.addresses[0])

        assert_stopped_by(site, ["loops"], provoke, looped)
    inner.up()


async def test_a_flood_causes_no_packet_loss_for_a_connected_device(
    site: Lab, phone: StockDevice
) -> None:
    home = site.addresses("home")[0]
    ours = f"ip saddr {home} {INITIATIONS}"
    for source, limit in (
        (IPv4Address("198.18.0.1"), table.HANDSHAKES_PER_SOURCE),
        (None, table.NEW_HANDSHAKES),
    ):
        started = time.monotonic()
        before = gateway(site, "a1")["counters"].get("initiations_invalid", 0)
        with (
            counting(site.netns("a1"), "prerouting", ours) as sent,
            counting(site.netns("a1"), "input", ours) as passed,
        ):
            async with initiations.flood(site.group, Kind.UNKNOWN_KEY, 5000, source) as report:
                # Without a deadline, ping waits only two round trips for its last reply. With
                # one, it sends until it has 100 replies, so their numbers must show a loss.
                pings = await asyncio.to_thread(
                    phone.run, "ping", "-nc100", "-i0.01", "-w20", str(RESOLVERS[0])
                )
                set_peer(site, phone, "remove")
                endpoint = f"{FLOATING}:{site.group.port}"
                set_peer(site, phone, "endpoint", endpoint, "allowed-ips", "0.0.0.0/0,::/0")
                assert await asyncio.to_thread(phone.ping, RESOLVERS[0]) is not None
            assert passed() == sent() > 0
        answered = {int(reply["sequence"]) for reply in REPLY.finditer(pings)}
        assert set(range(1, 101)) - answered == set()
        read = gateway(site, "a1")["counters"]["initiations_invalid"] - before
        assert 0 < read <= limit * (time.monotonic() - started + 2)
        assert read < report.sent


async def test_a_flood_leaves_socket_buffer_space_for_devices_while_wireguard_go_stalls(
    site: Lab, phone: StockDevice
) -> None:
    pids = wireguard_pids([interface(site, "a1")])
    if not pids:
        pytest.skip("the kernel's WireGuard has no socket buffer")
    enough = 600  # datagrams; a default buffer of 208 KiB holds 256
    flow = Flow(phone.netns, site.netns("a1"), RESOLVERS[0], linger_s=TIMEOUT_S)
    async with AsyncExitStack() as stack:
        with paused(*pids), counting(site.netns("a1"), "input", INITIATIONS) as passed:
            async with initiations.flood(site.group, Kind.WRONG_MAC, 5000):
                await eventually(lambda: passed() > enough, "the flood has queued up")
            await stack.enter_async_context(flow)
            await eventually(lambda: len(flow.record.sent) > 10, "the device has sent packets")
    assert not flow.record.lost


@pytest.mark.guarantee
@pytest.mark.parametrize("unused", ["10.66.64.0", *drill("fd66::7:0:0")])
def test_a_scan_by_one_device_does_not_starve_the_lookups_of_other_devices(
    site: Lab, phone: StockDevice, unused: str
) -> None:
    other = site.devices[1]
    wait_for_reply(other.netns, RESOLVERS[0])
    first = ip_address(unused)
    probes = 2 * table.FIRST_PACKET_BURST
    # The test drops the packets, which would keep the agent busy.
    with counting(site.netns("a1"), "postrouting", PROBES, "drop") as passed:
        started = time.monotonic()
        with open_socket(phone.netns, unused, "udp") as sock:
            for number in range(probes):
                sock.sendto(b"x", (str(first + number), PROBE_PORT))
        wait_for_reply(phone.netns, RESOLVERS[0])  # The tunnel keeps the order.
        scanned = passed()
        refill = table.FIRST_PACKETS_PER_S * (time.monotonic() - started)
        assert 0 < scanned <= table.FIRST_PACKET_BURST + refill
        send(other.netns, unused)
        wait_until(lambda: passed() > scanned, "the packet of the other device")


def test_a_neighbour_cannot_use_up_the_handshakes_of_a_device(
    site: Lab, phone: StockDevice
) -> None:
    """The other device shares the phone's address, and the gateway has answered both flows."""
    other = site.devices[1]
    wait_for_reply(other.netns, RESOLVERS[0])
    home, _, port = endpoints(site, "a1")[phone.key].partition(":")
    _, _, other_port = endpoints(site, "a1")[other.key].partition(":")
    table_of_a1 = f"inet {table_name(site.agent('a1').tun)}_gateway"
    wait_until(
        lambda: f"{home} . {port}" in site.run(site.netns("a1"), "nft", f"list table {table_of_a1}")
    )
    junk = b"\2junk"
    is_junk = "@th,64,40 0x" + junk.hex()
    gateway_port = Endpoint(FLOATING, site.group.port)
    flood, probe = (
        build_packet(Endpoint.parse(f"{home}:{each}"), gateway_port, junk)
        for each in (other_port, port)
    )
    probes = 5
    raw = socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW
    with (
        socket_in(site.group.internet_netns, *raw) as sock,
        counting(site.netns("a1"), "input", f"udp sport {port} {is_junk}") as passed,
    ):
        for packet in probes * (*[flood] * 10 * table.HANDSHAKES_PER_SOURCE, probe):
            sock.sendto(packet, (str(FLOATING), 0))
        wait_until(lambda: passed() == probes, "all messages from the phone's endpoint")
        # The control: its own flood does meet a limit.
        for _ in range(10 * table.HANDSHAKES_PER_SOURCE):
            sock.sendto(probe, (str(FLOATING), 0))
        assert passed() < 5 * table.HANDSHAKES_PER_SOURCE


# Failovers


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_the_new_holder_initiates_a_handshake_with_an_idle_device_and_refuses_replays(
    site: Lab, delay_ms: int
) -> None:
    device = site.devices[0]
    forget(site, device)
    with initiations.recording(site.group) as recording:
        device.up()
        recorded = next(recording)
    wait_until(lambda: endpoints(site, "a2").get(device.key, "").startswith("192.0.2."))
    home = endpoints(site, "a1")[device.key]
    own_initiations = f"ip daddr {FLOATING} {INITIATIONS}"
    with (
        site.underlay(delay_ms=delay_ms),
        counting(site.group.home_netns, "forward", own_initiations, "drop"),
    ):
        for name in ("a2", "a1"):
            move(site, name)
            wait_for_reply(site.netns("a3"), device.addresses[0])
            assert initiations.exchange(site.group, recorded, SILENCE_S) is None
            assert endpoints(site, name)[device.key] == home
    # The control: an initiation that is no replay gets an answer on the same way.
    device.down()
    assert initiations.exchange(site.group, initiation(site, device), TIMEOUT_S)
    device.up()


@contextmanager
def preshared_key(lab: Lab, device: StockDevice) -> Iterator[None]:
    """Give a connected device a preshared key, in its file and by a reload of both members."""

    def reload_members(key: str) -> None:
        line = f"{device.key}\t{key}\n"
        file.write_text(line)
        for member in map(lab.agent, ("a1", "a2")):
            set_option(member.config, "preshared_keys_file", str(file), section="gateway")
            pid = member.pids["agent"]
            assert pid is not None
            os.kill(pid, signal.SIGHUP)
            show = "wg", "show", interface(lab, member.name), "preshared-keys"
            wait_until(lambda at=member.netns, show=show: line in lab.run(at, *show))

    file = device.entry.file.with_suffix(".psk")
    file.touch(mode=0o600)
    key = base64.b64encode(os.urandom(32)).decode()
    original = device.entry.file.read_text()
    reload_members(key)
    device.entry.file.write_text(original.replace("[Peer]", f"[Peer]\nPresharedKey = {key}"))
    try:
        yield
    finally:
        device.entry.file.write_text(original)
        reload_members("(none)")
        reconnect(device)


def test_the_new_holder_reaches_devices_with_and_without_a_preshared_key(
    site: Lab, phone: StockDevice
) -> None:
    devices = phone, site.devices[1]
    own_initiations = f"ip daddr {FLOATING} {INITIATIONS}"
    with preshared_key(site, phone):
        for device in devices:
            forget(site, device)
            device.up()
            wait_for_reply(device.netns, site.agent("a3").eids[0])
        wait_until(
            lambda: all(
                endpoints(site, "a2").get(device.key, "").startswith("192.0.2.")
                for device in devices
            )
        )
        with counting(site.group.home_netns, "forward", own_initiations, "drop"):
            for name in ("a2", "a1"):
                move(site, name)
                for device in devices:
                    wait_for_reply(site.netns("a3"), device.addresses[0])


def test_only_the_holder_sends_and_from_the_groups_address(site: Lab, phone: StockDevice) -> None:
    def send_keepalive(name: str) -> None:
        peer = "wg", "set", interface(site, name), "peer", str(phone.key)
        # Setting the endpoint makes WireGuard forget its own address.
        site.run(site.netns(name), *peer, "endpoint", home, "persistent-keepalive", "25")
        site.run(site.netns(name), *peer, "persistent-keepalive", "0")

    home = endpoints(site, "a1")[phone.key]
    other_sources = f"udp sport {site.group.port} ip saddr != {FLOATING}"
    with counting(site.group.home_netns, "prerouting", other_sources, "drop") as arrived:
        assert_stopped_by(site, ["to_endpoints"], lambda: send_keepalive("a1"), arrived)
    with counting(site.netns("a2"), "postrouting", f"ip daddr {home.partition(':')[0]}") as sent:
        assert_stopped_by(site, ["to_endpoints"], lambda: send_keepalive("a2"), sent, member="a2")


def test_a_split_brain_heals(site: Lab, phone: StockDevice) -> None:
    """The second member takes the session, and the first one keeps the address."""
    own_initiations = f"ip daddr {FLOATING} {INITIATIONS}"
    with counting(site.group.home_netns, "forward", own_initiations, "drop"):
        calls = gateway(site, "a1")["counters"].get("calls", 0)
        site.floating.add("a2")
        wait_until(lambda: gateway(site, "a2")["connected"], "a2 has the session")
        wait_until(lambda: "both this host and" in problems(site, "a1"), "a1 sees the split")
        site.floating.move("a1")
        wait_for_reply(phone.netns, site.agent("a3").eids[0])
        assert gateway(site, "a1")["counters"].get("calls", 0) > calls


# The life cycle


def test_a_quiet_gateway_keeps_its_hosts_firewall_open_and_sends_the_server_nothing_for_that(
    site: Lab,
) -> None:
    """The openers get a conntrack zone of their own, in which no poll can make the entry."""
    netns = site.netns("a2")
    server = site.file.servers[0]
    opener = f"udp sport {GATEWAY_PORT} udp length 8"
    rules = f"""table inet openers {{
        chain a {{ type filter hook output priority raw; {opener} ct zone set 7; }}
        chain b {{ type filter hook output priority 0; {opener} ct status confirmed counter; }}
    }}"""

    def is_tracked() -> bool:
        return "packets 0 " not in site.run(netns, "nft", "list table inet openers")

    wait_until(lambda: gateway(site, "a2").get("is_subscribed"), "the gateway has subscribed")
    with losing(Loss(server.netns, server.control_interface, opener, ALL_PACKETS)) as arrivals:
        site.run(netns, "nft", rules)
        try:
            wait_until(is_tracked, "an opener finds the entry of an earlier one")
        finally:
            site.run(netns, "nft", "delete table inet openers")
        assert arrivals.lost()[0] == 0


def test_a_restart_of_the_agent_loses_no_packet(site: Lab, phone: StockDevice) -> None:
    host = str(site.agent("a3").eids[0])
    with ping(phone.netns, host, "-i0.05") as lines:
        replies = (int(reply["sequence"]) for line in lines if (reply := REPLY.search(line)))
        received = [next(replies)]
        started = time.monotonic()
        kill(site.agent("a1").pids["agent"])
        site.start_agents("a1")
        wait_until(lambda: gateway(site, "a1").get("counters", {}).get("hints_sent"))
        received += [next(replies) for _ in range(int((time.monotonic() - started) / 0.05))]
    assert received == list(range(1, len(received) + 1))


@pytest.mark.parametrize("damage", ["route flush dev {}", "link set {} down"])
def test_the_route_to_the_devices_comes_back(site: Lab, damage: str) -> None:
    member = Namespace(site.netns("a1"))
    devices = interface(site, "a1")
    member.ip(*damage.format(devices).split())
    wait_until(lambda: "10.66." in member.ip("route", "show", "dev", devices), "the route")


def test_a_deleted_interface_and_table_come_back(site: Lab, phone: StockDevice) -> None:
    member = site.agent("a1")
    site.run(member.netns, "nft", f"delete table inet {table_name(member.tun)}_gateway")
    Namespace(member.netns).ip("link", "delete", interface(site, "a1"))
    reconnect(phone)
    wait_for_reply(phone.netns, site.agent("a3").eids[1])
    assert "present4_32" in site.run(member.netns, "nft", "list sets")


@pytest.mark.drill
@pytest.mark.parametrize("address", ["198.51.100.100", "2001:db8:9::100"])
def test_the_address_may_be_on_lo_and_of_either_family(site: Lab, address: str) -> None:
    device = site.devices[1]
    member = Namespace(site.netns("a1"))
    next_hop = site.addresses("a1")[ip_address(address).version == 6]
    Namespace(site.group.internet_netns).ip("route", "add", address, "via", str(next_hop))
    member.ip("address", "add", address, "dev", "lo")
    site.wgmap("group", "set", "access", f"--address={address}")
    try:
        wait_until(lambda: f"saddr set {address}" in member.run("nft", "list ruleset"))
        forget(site, device)
        with open_socket(site.group.internet_netns, address, "udp") as sock:
            sock.settimeout(TIMEOUT_S)
            sock.connect((address, site.group.port))
            sock.send(initiation(site, device))
            assert sock.recv(2048)[0] == 2
    finally:
        site.wgmap("group", "set", "access", f"--address={FLOATING}")
        member.ip("address", "delete", address, "dev", "lo")
    device.up()


def test_a_gateway_that_cannot_start_keeps_no_device(site: Lab, phone: StockDevice) -> None:
    """It would neither hear of a revocation nor repair its tables."""
    member = site.agent("a1")
    kill(member.pids["agent"])
    with open_socket(member.netns, "::", "udp") as squatter:
        squatter.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        squatter.bind(("::", GATEWAY_PORT))
        assert phone.key in endpoints(site, "a1")
        site.start_agents("a1")
        wait_until(lambda: not endpoints(site, "a1"), "the devices are removed")
        assert "devices cannot connect" in problems(site, "a1")
    wait_until(lambda: gateway(site, "a1").get("is_active"), "the gateway runs again")
    for device in site.devices[:2]:
        reconnect(device)
    wait_for_reply(phone.netns, site.agent("a3").eids[0])


@pytest.mark.drill
def test_rules_and_tables_follow_a_control_port_that_replaces_a_dead_one(site: Lab) -> None:
    member = site.agent("a2")
    host = Namespace(member.netns)
    server = Namespace(site.file.servers[0].netns)

    def port() -> str:
        return host.run("wg", "show", member.control_interface, "listen-port").strip()

    def mentions(number: str) -> tuple[int, int]:
        """Count the policy rules and the nftables rules that have a port."""
        rules = host.ip("rule").count(f"sport {number}")
        pattern = rf"udp [sd]port (\{{[\d, ]*)? ?{number}\b"
        return rules, len(re.findall(pattern, host.run("nft", "list ruleset")))

    def is_heard() -> bool:
        return bool(site.agent_status(member)["servers"][0]["preferred"])

    former = port()
    expected = mentions(former)
    assert all(expected)
    drop = f"iifname != lo udp sport {former} ip saddr {member.underlay[0]} drop"
    chain = f"chain c {{ type filter hook prerouting priority -400; {drop}; }}"
    server.run("nft", f"table ip dead {{ {chain}; }}")
    try:
        first_reply_ms(member.netns, str(site.agent("a3").eids[0] + 1), 0.1)  # causes a lookup
        wait_until(lambda: not is_heard(), "a2 is cut off")
        wait_until(lambda: port() != former, "a2 has another port", timeout_s=2 * TIMEOUT_S)
        wait_until(is_heard, "the server answers a2")
        wait_until(lambda: mentions(port()) == expected, "all rules have the new port")
        assert mentions(former) == (0, 0)
    finally:
        server.run("nft", "delete table ip dead")


def test_a_revoked_device_is_cut_off_for_good(site: Lab) -> None:
    device = site.devices[1]
    wait_for_reply(device.netns, RESOLVERS[0])
    site.wgmap("peer", "revoke", device.name)
    for name in ("a1", "a2"):
        wait_until(lambda name=name: device.key not in endpoints(site, name))
    unknown = gateway(site, "a1")["counters"].get("initiations_unknown", 0)
    reconnect(device)
    wait_until(lambda: gateway(site, "a1")["counters"].get("initiations_unknown", 0) > unknown)
    assert device.ping(RESOLVERS[0], SILENCE_S) is None


@pytest.mark.drill
def test_status_says_why_a_gateway_cannot_start_and_leaving_the_group_removes_the_gateway(
    site: Lab,
) -> None:
    member = site.agent("a2")
    host = Namespace(member.netns)
    key_file = site.paths.gateway_key
    key = key_file.read_text()

    def exists() -> bool:
        return interface(site, "a2") in host.ip("link") or "_gateway" in host.run(
            "nft", "list tables"
        )

    key_file.write_text(PrivateKey.generate().encode())
    host.ip("link", "delete", interface(site, "a2"))
    wait_until(lambda: "is not the key of access" in problems(site, "a2"))
    assert not exists()
    key_file.unlink()
    wait_until(lambda: "No such file" in problems(site, "a2"))
    with open_socket(member.netns, "0.0.0.0", "udp") as squatter:
        squatter.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        squatter.bind(("", site.group.port))
        key_file.touch(mode=0o600)
        key_file.write_text(key)
        wait_until(lambda: "end the program that has the port" in problems(site, "a2"))
    wait_until(lambda: "devices cannot connect" not in problems(site, "a2"))
    site.wgmap("peer", "set", "a2", "--group=")
    wait_until(lambda: not exists(), "a2 has removed its gateway")
    site.run(
        site.netns("a1"), program("wgmap-agent"), "down", f"--config={site.agent('a1').config}"
    )
    assert interface(site, "a1") not in Namespace(site.netns("a1")).ip("link")
    assert "_gateway" not in site.run(site.netns("a1"), "nft", "list tables")
