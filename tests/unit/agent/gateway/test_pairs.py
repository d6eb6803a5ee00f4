"""The gateway's table of pairs, with its real client and the real responder, in virtual time."""

from collections import Counter
from ipaddress import ip_address, ip_network

import pytest

from support.builders.gateway_server import GROUP, GatewayServer, device, host
from support.core_control import MAX_RETRY_WAIT_S
from wgmap.addresses import IPAddress
from wgmap.protocol.devices import Hinted, SiteEndpoint
from wgmap_agent.core.grant_memory import chain_bytes
from wgmap_agent.core.schedule import Timers
from wgmap_agent.gateway import pairs as limits
from wgmap_agent.gateway.feed import POLL_INTERVAL_S, ChangeSet
from wgmap_agent.gateway.pairs import NOBODY, OUTSIDE, Owner, Packet, Pair, Pairs

POOL = "10.66.128.0/18"
PHONE = "10.66.128.10"
TABLET = "10.66.128.11"
HOST = "10.66.0.2"
ROUTED = ip_network("10.66.64.0/18")  # behind HOST
INTERNET = "198.51.100.1"
EXIT_GRANTS = "tcp/443,to=0.0.0.0/0"


def pair(source: str, destination: str = "") -> Pair:
    return Pair(
        ip_address(source).packed, ip_address(destination).packed if destination else OUTSIDE
    )


def numbered(offset: int) -> str:
    return str(ROUTED[offset])


def host_at(address: IPAddress) -> Owner:
    prefixes = ip_network(HOST), ROUTED
    return Owner(1, prefixes) if any(address in prefix for prefix in prefixes) else NOBODY


class Gateway:
    """A gateway's ``Pairs``. ``kernel`` applies only their output, so unreported changes show."""

    def __init__(self) -> None:
        self.now = 0.0
        self.server = GatewayServer(POOL)
        self.server.enrol(
            device("phone", b"p" * 32, PHONE),
            device("tablet", b"t" * 32, TABLET),
            host("host", b"h" * 32, HOST, str(ROUTED)),
        )
        self.server.apply_policy()
        self.timers = Timers()
        self.client = self.server.client(self.timers, self)
        overlay = [ip_network("10.66.0.0/16")]
        self.pairs = Pairs(self.client, self.timers, Counter(), overlay, host_at)
        self.kernel: dict[Pair, str] = {}
        self.muted: set[str] = set()
        self.sent: list[Packet] = []
        self.pairs.set_device(b"phone", (ip_network(PHONE),), EXIT_GRANTS)
        self.pairs.set_device(b"tablet", (ip_network(TABLET),), "")
        self.client.start(self.now)
        self.run()

    def on_changes(self, now: float, changes: ChangeSet) -> None:
        self.pairs.on_changes(now, changes.prefixes)

    def on_hinted(self, now: float, hinted: Hinted) -> None:
        raise AssertionError(now, hinted)

    on_outdated_hint = on_hinted

    def on_hints_wanted(self, now: float) -> None:
        pass

    def on_site(self, now: float, site: SiteEndpoint) -> None:
        raise AssertionError(now, site)

    def allow(self, source: str, destination: str, services: str) -> None:
        """Change the rule for two selectors, and run until a poll has reported that."""
        self.server.allow(source, destination, services)
        self.run(POLL_INTERVAL_S)

    def allow_everything(self) -> None:
        self.allow("*", "*", "*")
        self.allow("*", f"host {ROUTED}", "*")

    def send(self, source: str, destination: str, *, is_reply: bool = False) -> Packet:
        packet = Packet(ip_address(source), ip_address(destination), is_reply, True, b"")
        self.pairs.on_packet(self.now, packet)
        return packet

    def learn(self, source: str, *destinations: str) -> None:
        for destination in destinations:
            self.send(source, destination)
            self.run(1 / limits.PACKET_RATE.per_s)

    def run(self, seconds: float = 0.0) -> None:
        end = self.now + seconds
        while True:
            self.server.serve(self.now, self.client)
            self._apply()
            self.now = min(self.timers.deadline(), end)
            if not self.timers.run_next(self.now):
                return

    def _apply(self) -> None:
        changed, muted, packets = self.pairs.take_output()
        for each in changed:
            self.kernel.pop(each, None)
            if each in self.pairs.grants:
                self.kernel[each] = self.pairs.grants[each]
        self.muted = self.muted if muted is None else set(map(str, muted))
        self.sent += packets


@pytest.fixture
def gateway() -> Gateway:
    return Gateway()


def test_packets_wait_for_one_lookup_and_keep_their_order(gateway: Gateway) -> None:
    gateway.allow("phone", "host", "tcp/22")
    packets = [gateway.send(PHONE, HOST), gateway.send(HOST, PHONE, is_reply=True)]
    assert gateway.pairs.take_output().packets == []
    gateway.run()
    assert gateway.server.queries == [(PHONE, HOST)]
    assert gateway.kernel == {pair(PHONE, HOST): "tcp/22"}
    assert gateway.sent == packets


def test_without_servers_known_pairs_stay_and_no_new_one_is_allowed(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway.allow_everything()
    gateway.learn(PHONE, HOST)
    gateway.server.is_up = False
    gateway.pairs.on_changes(gateway.now, None)
    gateway.sent.clear()
    gateway.send(TABLET, HOST)
    gateway.run(60)
    assert gateway.kernel == {pair(PHONE, HOST): "*"}

    # The review from before the outage must bring the new rights, so no poll may start another.
    monkeypatch.setattr(gateway, "on_changes", lambda *_: None)
    gateway.server.allow("*", "*", "tcp/22")
    gateway.server.is_up = True
    gateway.run(MAX_RETRY_WAIT_S)
    assert gateway.kernel == {pair(PHONE, HOST): "tcp/22"}
    assert gateway.sent == []


def test_a_peer_change_requeries_its_allowed_address_pairs_and_evicts_the_denied_ones(
    gateway: Gateway,
) -> None:
    allowed = [(PHONE, HOST), (HOST, PHONE), (TABLET, HOST)]
    gateway.allow("phone", "host", "*")
    gateway.allow("host", "phone", "*")
    gateway.allow("tablet", "host", "*")
    gateway.allow("guest", "host", "icmp")
    gateway.allow("host", "guest", "icmp")
    for source, destination in [*allowed, (PHONE, TABLET), (HOST, TABLET)]:
        gateway.learn(source, destination)
    gateway.server.queries.clear()
    gateway.server.set_peer("phone", tags=("guest",))
    gateway.run(2 * POLL_INTERVAL_S)
    assert sorted(gateway.server.queries) == [(HOST, PHONE), (PHONE, HOST)]
    assert gateway.kernel == {
        pair(PHONE, HOST): "icmp",
        pair(HOST, PHONE): "icmp",
        pair(TABLET, HOST): "*",
        pair(HOST, TABLET): "",
    }


@pytest.mark.parametrize("changed", ["everything", "the pool"])
def test_many_address_pairs_of_one_sender_do_not_delay_the_acl_recheck_of_another(
    gateway: Gateway, changed: str
) -> None:
    gateway.allow_everything()
    gateway.learn(PHONE, *map(numbered, range(100)))
    gateway.learn(TABLET, HOST)
    gateway.server.queries.clear()
    if changed == "everything":
        gateway.server.allow("host", "tablet", "icmp")
    else:
        gateway.server.set_peer(GROUP, tags=())
    gateway.run(2 * POLL_INTERVAL_S)
    assert len(gateway.server.queries) == 101
    assert gateway.server.queries.index((TABLET, HOST)) < 2


def test_exit_grants_follow_the_device_without_a_lookup(gateway: Gateway) -> None:
    gateway.learn(PHONE, INTERNET)
    gateway.learn(HOST, INTERNET)
    assert gateway.kernel == {pair(PHONE): EXIT_GRANTS}
    assert len(gateway.sent) == 1
    gateway.server.allow("host", "tablet", "icmp")  # Any new policy starts a review of all pairs.
    gateway.pairs.set_device(b"phone", (ip_network(PHONE),), "icmp,to=::/0")
    gateway.run(1)
    assert gateway.kernel == {pair(PHONE): "icmp,to=::/0"}
    assert gateway.server.queries == []


@pytest.mark.parametrize("event", ["removed", "renumbered", "succeeded"])
def test_cached_address_pairs_are_dropped_when_their_device_loses_the_address(
    gateway: Gateway, event: str
) -> None:
    gateway.allow_everything()
    gateway.learn(PHONE, HOST, INTERNET)
    gateway.learn(HOST, PHONE, TABLET)
    gateway.sent.clear()
    gateway.send(PHONE, TABLET)  # Its answer comes after the event.
    if event == "removed":
        gateway.pairs.remove_device(b"phone")
    elif event == "renumbered":
        gateway.pairs.set_device(b"phone", (ip_network("10.66.128.12"),), EXIT_GRANTS)
    else:
        gateway.pairs.set_device(b"successor", (ip_network(PHONE),), "")
    gateway.run(1)
    assert gateway.kernel == {pair(HOST, TABLET): "*"}
    assert gateway.sent == []


def test_address_pairs_from_the_previous_run_keep_their_grants_until_a_server_answers(
    gateway: Gateway,
) -> None:
    laptop = "10.66.128.20"
    grants = {pair(laptop, HOST): "*", pair(laptop): EXIT_GRANTS}
    gateway.pairs.adopt(grants)
    gateway.pairs.adopt_device(b"laptop", (ip_network(laptop),))
    gateway.pairs.set_device(b"laptop", (ip_network(laptop),), EXIT_GRANTS)
    gateway.run()
    assert gateway.kernel == grants
    gateway.server.allow("host", "tablet", "icmp")  # Any new policy starts a review of all pairs.
    gateway.run(1)
    assert gateway.kernel == grants | {pair(laptop, HOST): ""}


def test_an_address_pair_expires_when_its_packet_counter_stops_growing(gateway: Gateway) -> None:
    gateway.learn(PHONE, HOST, TABLET)
    for count in (1, 2):
        gateway.pairs.expire({pair(PHONE, HOST): count, pair(PHONE, TABLET): 1})
    gateway.run()
    assert list(gateway.kernel) == [pair(PHONE, HOST)]


def test_a_scanning_sender_has_a_limited_queue_and_its_lookups_do_not_starve_others(
    gateway: Gateway,
) -> None:
    for offset in range(limits.PACKET_RATE.burst):
        gateway.send(numbered(offset), PHONE)
    gateway.send(TABLET, HOST)
    gateway.run(1)
    assert len(gateway.server.queries) == limits.MAX_PACKETS + 1
    assert gateway.server.queries.index((TABLET, HOST)) <= limits.QUERY_RATE.burst + 1
    assert gateway.muted == set()


def test_a_sender_that_floods_from_many_addresses_is_muted_for_a_while(gateway: Gateway) -> None:
    for offset in range(limits.PACKET_RATE.burst + 1):
        gateway.send(numbered(offset), PHONE)
    gateway.run()
    assert gateway.muted == {f"{HOST}/32", str(ROUTED)}
    gateway.run(limits.MUTE_S)
    assert gateway.muted == set()


def test_a_full_packet_queue_keeps_a_reserve_for_each_sender(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_ALL_PACKETS", 10)
    for source in (PHONE, TABLET):
        for _ in range(20):
            gateway.send(source, HOST)
    gateway.run()
    sources = Counter(str(packet.source) for packet in gateway.sent)
    assert sources == {PHONE: 10, TABLET: limits.RESERVED_PACKETS}


def test_a_scan_evicts_only_its_own_denied_pairs(gateway: Gateway) -> None:
    gateway.allow("phone", "host", "*")
    gateway.learn(TABLET, HOST)
    gateway.learn(PHONE, HOST, *map(numbered, range(2 * limits.MAX_DENIED_PAIRS)))
    assert len(gateway.kernel) == limits.MAX_DENIED_PAIRS + 2
    assert {pair(TABLET, HOST), pair(PHONE, HOST)} < gateway.kernel.keys()


@pytest.mark.parametrize("limit", ["MAX_PAIRS", "MAX_ALLOWED_PAIRS"])
def test_a_full_cache_evicts_address_pairs_of_the_sender_that_has_the_most(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(limits, limit, 20)
    gateway.allow_everything()
    gateway.learn(TABLET, HOST)
    gateway.learn(PHONE, *map(numbered, range(100)))
    assert len(gateway.kernel) <= 21
    gateway.learn(TABLET, *map(numbered, range(5)))
    assert sum(each.source == pair(TABLET).source for each in gateway.kernel) == 6


def test_pairs_with_distinct_grants_are_evicted_beyond_the_quota_of_memory(
    gateway: Gateway,
) -> None:
    gateway.pairs.max_grant_bytes = 10 * chain_bytes("tcp/22")
    gateway.allow("tablet", "host", "tcp/22")
    gateway.learn(TABLET, HOST)
    for number in range(1, 30):
        gateway.allow("phone", f"host {numbered(number)}/32", f"tcp/{number}")
        gateway.learn(PHONE, numbered(number))
        assert gateway.kernel[pair(PHONE, numbered(number))] == f"tcp/{number}"
        assert len(set(gateway.kernel.values())) <= 10
    assert pair(TABLET, HOST) in gateway.kernel
    gateway.pairs.clear()
    assert gateway.pairs.memory.bytes == 0
