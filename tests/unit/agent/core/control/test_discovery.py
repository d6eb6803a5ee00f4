"""NAT probes, and the registration of the discovered public endpoints, at real responders."""

from dataclasses import replace
from ipaddress import IPv6Address, ip_address

import pytest

from support.builders.state_machine import Driver, address_of, enrol, key
from support.core_control import HIGH_KEY, IDENTITY, SERVERS, Addresses, Control
from support.fakes.reflector import reflect
from support.sim.registering import Registering
from wgmap.addresses import Endpoint, HostPort, IPAddress
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify, MapRegister
from wgmap.lisp.sync_token import OF_REGISTRATION, SyncToken
from wgmap_agent.core.types import OutgoingProbe
from wgmap_cluster.responder.cookies import Cookies
from wgmap_cluster.state.commands import Expire, Register

RTT_S = 0.04
STEP_S = 0.005
IPV4, IPV6, AWAY = map(ip_address, ("192.0.2.11", "2001:db8::b", "198.51.100.11"))
CAMPUS, NAT = map(ip_address, ("198.18.0.2", "203.0.113.1"))
DUAL_STACK = tuple(
    replace(server, endpoints=(*server.endpoints, HostPort(f"2001:db8::{number}", 51822)))
    for number, server in enumerate(SERVERS, 1)
)
AGENT = replace(
    IDENTITY,
    tenant=DEFAULT_TENANT,
    control_address=IPv6Address(address_of(key(1))),
    servers=DUAL_STACK,
)


class Site:
    """An agent and three responders on one log. A probe takes RTT_S, and a commit no time."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.driver.done(enrol("a1", 1, *map(str, AGENT.prefixes)))
        self.responders = {server.name: Registering(self.driver) for server in SERVERS}
        self.agent = Control(identity=AGENT)
        self.now = 0.0
        self.nat_ports: dict[str, int] = {}  # that each server sees of CAMPUS
        self.dead: set[str | IPAddress] = set()  # servers, and own addresses that get no answers
        self.deaf: set[str] = set()  # servers that answer only probes
        self.probes: list[OutgoingProbe] = []
        self.registers: list[tuple[float, str, MapRegister]] = []
        self._in_flight: list[tuple[float, OutgoingProbe]] = []

    def move(self, *underlay: IPAddress, seconds: float = 1.0) -> None:
        self.agent.move(self.now, underlay)
        self.run(seconds)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while True:
            self._exchange()
            next_at = min([self.agent.deadline(), *(at for at, _ in self._in_flight)])
            if next_at > end:
                break
            self.now = max(self.now, next_at)
            while self._in_flight and self._in_flight[0][0] <= self.now:
                self._answer(self._in_flight.pop(0)[1])
            self.agent.on_timer(self.now)
        self.now = end

    def stored(self) -> list[str]:
        mappings = self.driver.machine.state.mappings.values()
        locators = next(iter(mappings)).locators
        return [str(Endpoint(ip_address(at.address), at.port)) for at in locators]

    def commits(self) -> int:
        proposals = (asked for server in self.responders.values() for asked in server.proposed)
        return sum(isinstance(asked.command, Register) for asked in proposals)

    def _exchange(self) -> None:
        for probe in self.agent.probes():
            self.probes.append(probe)
            self._in_flight.append((self.now + RTT_S, probe))
        for server in self.agent.servers.all:  # as if their tunnels had new handshakes
            if server.info.name not in self.dead:
                self.agent.servers._on_heard(self.now, server)
        self.agent.dispatch(self.now)
        for name, message in self.agent.sent():
            if isinstance(message, MapRegister):
                self.registers.append((self.now, name, message))
                if name not in self.dead | self.deaf:
                    self._register(name, message)

    def _register(self, name: str, message: MapRegister) -> None:
        responder = self.responders[name]
        responder.now = self.now
        responder.follow()
        for notify in map(codec.decode, responder.send(codec.encode(message))):
            assert isinstance(notify, MapNotify)
            if notify.xtr and SyncToken.of(notify.xtr).since == OF_REGISTRATION:
                self.agent.receive(self.now, name, notify)

    def _answer(self, probe: OutgoingProbe) -> None:
        server = next(
            server for server in DUAL_STACK if HostPort.of(probe.destination) in server.endpoints
        )
        if self.dead & {server.name, probe.source}:
            return
        seen = Endpoint(probe.source, AGENT.data_port)
        if probe.source == CAMPUS:
            seen = Endpoint(NAT, self.nat_ports.get(server.name, 40_000))
        cookies = self.responders[server.name].cookies
        if answer := reflect(server.control_key, probe.data, seen, self.now, cookies):
            self.agent.discovery.on_answer(self.now, answer)
        self.agent.dispatch(self.now)


@pytest.fixture
def site() -> Site:
    return Site()


@pytest.mark.parametrize(
    ("underlay", "expected"),
    [
        ((IPV4, AWAY, IPV6), ["192.0.2.11:51820", "198.51.100.11:51820", "[2001:db8::b]:51820"]),
        ((CAMPUS,), ["203.0.113.1:40000"]),
        ((CAMPUS, IPV6), ["203.0.113.1:40000", "[2001:db8::b]:51820"]),
        ((IPV6,), ["[2001:db8::b]:51820"]),
    ],
    ids=["multihomed", "a NAT with public addresses inside", "IPv6 beside a NAT", "IPv6 only"],
)
def test_each_address_is_registered_with_the_public_endpoint_that_servers_observe(
    site: Site, underlay: Addresses, expected: list[str]
) -> None:
    site.move(*underlay)
    assert (site.stored(), site.commits()) == (expected, 1)
    assert (site.agent.attachment.outside is not None) == (CAMPUS in underlay)


def test_without_a_nat_there_are_no_further_probes_and_renewals_are_identical(site: Site) -> None:
    site.move(IPV4, IPV6)
    site.registers.clear()
    site.run(1000.0)
    assert len({probe.data for probe in site.probes}) == 6
    assert site.commits() == 1
    assert len({register.records for _, _, register in site.registers}) == 1
    assert {register.authentication.data for _, _, register in site.registers} == {b""}


@pytest.mark.parametrize("dead", ["ms1", "ms2", "ms3", IPV6])
def test_registering_a_move_waits_one_round_trip_despite_dead_servers_or_addresses(
    site: Site, dead: str | IPAddress
) -> None:
    site.move(IPV4, IPV6)
    site.dead.add(dead)
    site.move(AWAY, IPV6, seconds=RTT_S + STEP_S + 1e-6)
    assert site.stored() == ["198.51.100.11:51820", "[2001:db8::b]:51820"]


def test_a_host_with_unanswered_probes_registers_and_adds_its_public_endpoint_later(
    site: Site,
) -> None:
    site.dead.add(IPV4)
    site.move(IPV4)
    assert site.agent.registration.is_registered(site.now)
    assert site.stored() == []
    site.dead.clear()
    site.run(5.0)
    assert site.stored() == ["192.0.2.11:51820"]


@pytest.mark.parametrize("deaf", ["ms1", "ms2", "ms3"])
def test_a_symmetric_nat_causes_no_registration_churn(site: Site, deaf: str) -> None:
    site.nat_ports = {"ms1": 40_001, "ms2": 40_002, "ms3": 40_003}
    site.deaf = {deaf}
    site.move(CAMPUS, seconds=3.0)  # A host that starts is slow to ask a second server.
    [endpoint] = site.stored()
    site.deaf = set(site.responders) - {deaf}  # Renewals go to the server that saw another port.
    site.run(1000.0)
    assert (site.stored(), site.commits()) == ([endpoint], 1)
    site.agent.registration.switch_key(site.now, HIGH_KEY)
    site.run(5.0)
    assert (site.stored(), site.commits()) == ([endpoint], 2)


def test_the_new_public_endpoint_is_registered_after_a_nat_restart(site: Site) -> None:
    site.move(CAMPUS)
    site.nat_ports = dict.fromkeys(site.responders, 41_000)
    site.run(25.0)
    assert site.stored() == ["203.0.113.1:41000"]


def test_a_restart_of_the_nat_is_noticed_by_the_probe_of_a_silent_server(site: Site) -> None:
    site.move(CAMPUS)
    site.nat_ports = dict.fromkeys(site.responders, 41_000)
    site.agent.discovery.on_server_silent(site.now, site.agent.server("ms2"))
    site.run(1.0)
    assert site.stored() == ["203.0.113.1:41000"]


def test_cookies_of_responders_that_have_restarted_are_replaced(site: Site) -> None:
    site.move(IPV4, seconds=RTT_S + 1e-6)
    for responder in site.responders.values():
        responder.cookies = Cookies(bytes(32))
        responder.service._registrations._cookies = responder.cookies
    site.run(STEP_S)
    assert site.stored() == []
    site.run(0.2)
    assert site.stored() == ["192.0.2.11:51820"]


def test_probe_cookies_are_renewed_while_the_registration_cannot_be_committed(site: Site) -> None:
    site.deaf = set(site.responders)
    site.move(IPV4, seconds=200.0)
    site.deaf.clear()
    site.run(40.0)
    assert (site.stored(), site.commits()) == (["192.0.2.11:51820"], 1)


def test_an_expired_mapping_is_registered_again_with_its_public_endpoint(site: Site) -> None:
    site.move(IPV4)
    site.driver.done(Expire(1e6, (PeerNumber(1),)))
    site.run(610.0)  # These responders get no checks, which would find it within one round.
    assert (site.stored(), site.commits()) == (["192.0.2.11:51820"], 2)


def test_an_address_that_the_host_itself_masquerades_is_no_nat() -> None:
    agent = Control()
    agent.move(0.0, (IPV4, ip_address("172.17.0.1")))
    for probe in agent.probes():
        agent.answer(0.01, probe, None if probe.source == IPV4 else Endpoint(IPV4, 1024))
    assert agent.discovery.endpoints() == {IPV4: Endpoint(IPV4, 51820)}
    assert agent.attachment.outside is None
    agent.run(0.01, 45.0)  # A NAT would be checked after 25 s.
    assert agent.probes() == []
