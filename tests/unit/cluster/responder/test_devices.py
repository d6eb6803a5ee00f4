"""A responder's answers to gateways, and the meaning of a policy for groups and devices."""

import dataclasses
from ipaddress import ip_address
from itertools import permutations, product
from random import Random

import dns.message
import pytest
from dns.edns import ECSOption, Option
from msgspec.structs import replace

from support.builders.policies import policy_rows, rule
from support.builders.tables import (
    SETTINGS,
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    number,
    packed,
    prefix,
    replies,
    sent,
)
from support.properties.policy import SERVICES, random_peer, random_policy
from wgmap.identifiers import DEFAULT_TENANT, PeerId, PeerNumber, TenantId
from wgmap.protocol import devices
from wgmap.protocol.devices import (
    ChangeNotice,
    ChangeQuery,
    Changes,
    Device,
    DeviceAnswer,
    DeviceQuery,
    Hint,
    Hinted,
    PairAnswer,
    PairQuery,
    SiteAnswer,
    SiteEndpoint,
    SiteQuery,
)
from wgmap.protocol.grants import Grant, Service, parse_grants
from wgmap_cluster.responder import outbox
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.change_feed import SUBSCRIPTION_S
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Peer, Row, Tenant, tombstone
from wgmap_cluster.stream.messages import DeviceUsage, DeviceUsageQuery, DeviceUsageReply
from wgmap_cluster.stream.shards import all_shards

POOL = "10.66.128.0/18"
RESOLVER = "10.66.128.1/32"
LAN = "10.66.200.0/24"
HINT = Hint(key("d10"), packed("198.51.100.7"), 40000, b"i" * devices.INITIATION_BYTES)


def group(name: str = "g50", tags: str = "", *, is_exit: bool = False) -> Peer:
    spec = PeerSpec(
        tuple(map(prefix, (POOL, LAN, RESOLVER))),
        tags=tuple(tags.split()),
        is_exit=is_exit,
        as_group=GroupSpec(packed("192.0.2.100"), key(name)),
    )
    return Peer(number(name), name, b"", b"", DEFAULT_TENANT, spec, id=PeerId(number(name)))


def device(name: str, tags: str = "", *networks: str, of: int = 50) -> Peer:
    prefixes = tuple(map(prefix, (f"10.66.128.{number(name)}/32", *networks)))
    spec = PeerSpec(prefixes, tags=tuple(tags.split()), group=PeerNumber(of), device_key=key(name))
    return Peer(number(name), name, b"", b"", DEFAULT_TENANT, spec, id=PeerId(number(name)))


def host(name: str, tags: str = "", *, of: int = 0) -> list[Row]:
    address = f"10.66.0.{number(name)}/32"
    row = enrolled(name, address)
    spec = replace(row.spec, tags=tuple(tags.split()), group=of)
    return [replace(row, spec=spec), mapped(name, address)]


def held_by(name: str) -> list[Row]:
    return [mapped(name, each) for each in (POOL, LAN, RESOLVER)]


def start(*rows: Row) -> Network:
    """Return a network in which a1 holds the group, a2 stands by, and a3 is a web server."""
    members = *host("a1", of=50), *host("a2", of=50), *held_by("a1")
    return Network(group(), *members, *host("a3", "web"), device("d10", "phone"), *rows)


def tell(network: Network, name: str, message: devices.ToServer) -> list[devices.ToGateway]:
    actions = network.send(name, devices.encode(message))
    return [devices.decode_to_gateway(action.datagram) for action in sent(actions)]


def look_up(network: Network, name: str) -> Device | None:
    [answer] = tell(network, "a1", DeviceQuery(key(name)))
    assert isinstance(answer, DeviceAnswer)
    return answer.device


def services(network: Network, source: str, destination: str) -> str:
    [answer] = tell(network, "a1", PairQuery(packed(source), packed(destination)))
    assert isinstance(answer, PairAnswer)
    return answer.services


def poll(network: Network, last: Changes | None = None) -> Changes:
    query = ChangeQuery(1, last.cluster, last.position) if last else ChangeQuery(1)
    [answer] = tell(network, "a1", query)
    assert isinstance(answer, Changes)
    return answer


def grants(actions: list[Action], to: str = "") -> dict[str, str | None]:
    """Return the grants by prefix: in the replies, or in the notifications to an agent."""
    pushed = [notify for address, notify in notifies(actions) if to and address == control(to)]
    messages = pushed if to else replies(actions)
    return {str(record.eid.prefix): record.grants for each in messages for record in each.records}


def test_a_member_learns_only_the_active_devices_of_its_group() -> None:
    network = start(
        replace(group("g51"), spec=replace(group("g51").spec, prefixes=())),
        device("d11", of=51),
        replace(device("d12"), suspended=True),
        replace(device("d13"), revoked=True),
    )
    assert look_up(network, "d10") == Device("d10", (prefix("10.66.128.10/32"),), "")
    assert [look_up(network, name) for name in ("d11", "d12", "d13", "d14")] == [None] * 4
    network.change(replace(group(), suspended=True))
    assert look_up(network, "d10") is None


def test_only_members_get_answers_and_only_under_a_lease() -> None:
    network = start()
    query = DeviceQuery(key("d10"))
    assert tell(network, "a2", query)
    assert not tell(network, "a3", query)
    network.lease(-1)
    assert not tell(network, "a2", query)


@pytest.mark.parametrize(
    "data",
    [
        devices.MESSAGE,
        devices.MESSAGE + b"\x91" * 200,
        devices.encode(DeviceQuery(key("d10"))) + bytes(devices.MAX_QUERY_BYTES),
        devices.encode(PairQuery(bytes(5), bytes(5))),
        devices.encode(PairQuery(bytes(4), bytes(16))),
        devices.encode(replace(HINT, address=bytes(7))),
        devices.encode(DeviceAnswer(1, key("d10"), None)),
    ],
)
def test_a_malformed_query_is_counted(data: bytes) -> None:
    network = start()
    assert network.send("a1", data) == []
    assert network.service.counters["rejected.malformed"] == 1


def test_only_the_holders_device_hints_are_forwarded_to_the_other_members() -> None:
    network = start()
    [send] = sent(network.send("a1", devices.encode(HINT)))
    assert send.destination == (control("a2"), devices.GATEWAY_PORT)
    described = look_up(network, "d10")
    assert described is not None
    assert devices.decode_to_gateway(send.datagram) == Hinted(network.index, HINT, described)
    assert not tell(network, "a2", HINT)
    assert not tell(network, "a3", HINT)
    assert not tell(network, "a1", replace(HINT, key=key("d99")))


def test_only_the_holder_of_its_group_reports_the_bytes_of_a_device() -> None:
    network = start(device("d11", of=51))
    most = (1 << 64) - 1
    tell(network, "a1", replace(HINT, address=bytes(16), bytes_in=most, bytes_out=most - 1))
    tell(network, "a2", HINT)
    tell(network, "a1", replace(HINT, key=key("d11")))
    actions = network.service.on_replica_message(
        DeviceUsageQuery(5, (PeerNumber(10), PeerNumber(11))), network.now + 2
    )
    assert actions == [
        DeviceUsageReply(5, {PeerNumber(10): DeviceUsage(PeerNumber(1), most, most - 1, 2.0)})
    ]


def test_only_the_holder_learns_endpoints_and_only_those_of_its_own_sites() -> None:
    network = start(device("d11", "", "10.66.130.0/24"), device("d12", "", "10.66.131.0/24", of=51))
    for name in ("d10", "d11", "d12"):
        tell(network, "a1", replace(HINT, key=key(name)))
    tell(network, "a2", replace(HINT, key=key("d11"), port=666))
    site = SiteEndpoint(key("d11"), HINT.address, HINT.port, 0.0)
    assert tell(network, "a1", SiteQuery()) == [SiteAnswer(b"", (site,))]
    assert not tell(network, "a2", SiteQuery())
    assert not tell(network, "a3", SiteQuery())


def test_the_change_feed_lists_each_change_once() -> None:
    network = start()
    first = poll(network)
    assert first.prefixes is None
    network.change(*host("a4"), device("d11"))  # Without a policy, no answer depends on these.
    assert poll(network, first) == replace(first, prefixes=())
    network.change(replace(device("d10", "phone"), revoked=True))
    second = poll(network, first)
    assert second.prefixes == (prefix("10.66.128.10/32"),)
    assert second.position == network.index
    assert poll(network, second).prefixes == ()


def test_the_change_feed_invalidates_everything_when_its_history_is_insufficient() -> None:
    network = start()
    last = poll(network)
    network.change(*policy_rows(rule("all", "*", "*", "*")))
    last = poll(network, last)
    assert (last.prefixes, last.has_policy) == (None, True)
    for _ in range(devices.MAX_CHANGED_PREFIXES // 2 + 1):
        network.change(tombstone(device("d10")))
        network.change(device("d10"))
    assert poll(network, last).prefixes is None
    assert poll(network, replace(poll(network), cluster=b"another")).prefixes is None
    assert not tell(network, "a1", ChangeQuery(1, last.cluster, network.index + 1))


def test_under_a_policy_the_change_feed_lists_all_addresses_whose_grants_change() -> None:
    network = start(*policy_rows(rule("all", "*", "*", "*")))
    last = poll(network)
    for rows, expected in (
        (host("a3", "db"), {"10.66.0.3/32"}),
        (held_by("a2"), {LAN, RESOLVER}),
        ([group(tags="gw")], {POOL, LAN, RESOLVER, "10.66.0.1/32", "10.66.0.2/32"}),
    ):
        network.change(*rows)
        last = poll(network, last)
        assert set(last.prefixes or ()) == set(map(prefix, expected))


def test_the_grants_for_a_pair_of_addresses_follow_the_tags_of_its_device() -> None:
    policy = rule("web", "phone", "web", "tcp/443") + rule("lan", "phone", f"* {LAN}", "icmp")
    network = start(device("d11", "guest"), *policy_rows(policy))
    assert services(network, "10.66.128.10", "10.66.0.3") == "tcp/443"
    assert services(network, "10.66.128.10", "10.66.200.9") == "icmp,to=0.0.0.0/0"
    assert services(network, "10.66.128.11", "10.66.0.3") == ""
    assert services(network, "10.66.0.3", "10.66.128.10") == ""


def test_a_gateway_learns_nothing_about_pairs_without_its_devices() -> None:
    network = start(*host("a4"), *policy_rows(rule("all", "*", "*", "*")))
    assert services(network, "10.66.128.10", "10.66.0.3") == "*"
    assert services(network, "10.66.0.4", "10.66.0.3") == ""
    assert services(network, "10.66.128.10", "10.66.128.99") == ""  # Nobody has this address.


def test_a_host_applies_a_devices_grants_to_the_pool_but_not_to_the_gateway() -> None:
    network = start(*policy_rows(rule("web", "phone", "web", "tcp/443")))
    at_host = grants(network.ask("a1", "10.66.0.3/32"), to="a3")
    assert (at_host[POOL], at_host["10.66.0.1/32"], at_host[RESOLVER]) == ("tcp/443", "", "")
    assert LAN not in at_host


def test_a_lan_inside_the_pool_has_only_the_gateways_rights() -> None:
    lan = "10.66.130.0/24"
    row = group(tags="gw")
    row = replace(row, spec=replace(row.spec, prefixes=(*row.spec.prefixes, prefix(lan))))
    policy = rule("web", "phone", "web", "tcp/443") + rule("none", "web", f"phone {lan}", "tcp/23")
    network = start(row, mapped("a1", lan), *policy_rows(policy))
    assert grants(network.ask("a3", "10.66.0.1/32"))[lan] == ""

    policy += rule("office", "web", f"gw {POOL}", "tcp/22")
    network = start(row, mapped("a1", lan), *policy_rows(policy))
    assert grants(network.ask("a3", "10.66.0.1/32"))[lan] == "tcp/22,reply"
    at_gateway = grants(network.ask("a1", "10.66.0.3/32"))["10.66.0.3/32"]
    assert at_gateway == f"tcp/22,to={POOL} tcp/22,to={lan} tcp/443,reply"


def test_a_rule_for_a_network_opens_no_address_of_its_router_to_a_device() -> None:
    router = enrolled("a4", "10.66.50.0/24", "10.66.50.1/32")
    policy = rule("office", "phone", "* 10.66.50.0/24", "tcp/22")
    policy += rule("router", "phone", "* 10.66.50.1/32", "udp/53")
    network = start(router, *policy_rows(policy))
    assert services(network, "10.66.128.10", "10.66.50.2") == "tcp/22,to=0.0.0.0/0"
    assert services(network, "10.66.128.10", "10.66.50.1") == "udp/53"


def test_the_first_and_last_device_with_a_tag_change_the_grants_of_the_pool() -> None:
    policy = rule("web", "phone", "web", "tcp/443") + rule("ssh", "admin", "web", "tcp/22")
    network = start(*policy_rows(policy))
    network.acknowledge(network.ask("a1", "10.66.0.3/32"))

    def pushed_after(row: Row) -> str | None:
        actions = network.change(row) + network.tick(0.01)
        network.acknowledge(actions)
        return grants(actions, to="a3").get(POOL)

    assert pushed_after(device("d11", "admin")) == "tcp/22 tcp/443"
    assert pushed_after(device("d12", "admin")) is None
    assert pushed_after(tombstone(device("d11"))) is None
    assert pushed_after(device("d12", "phone")) == "tcp/443"


def test_a_pool_keeps_its_tags_when_the_row_of_its_only_device_changes() -> None:
    only = device("d10", "customer=1")
    policy = rule("customers", "*", "*", "*", same=["customer"])
    network = start(only, *host("a4", "customer=1"), *policy_rows(policy))
    assert POOL in grants(network.ask("a4", "10.66.0.1/32"))
    network.change(replace(only, suspended=True))
    network.change(only)
    assert POOL in grants(network.ask("a4", "10.66.0.1/32"))


def test_a_device_with_a_customers_tag_gives_that_customer_no_right_at_the_gateway() -> None:
    policy = rule("customers", "*", "*", "*", same=["customer"])
    network = start(
        group(tags="customer=isp"),
        device("d11", "customer=1"),
        *host("a4", "customer=1"),
        *host("a5", "customer=2"),
        *policy_rows(policy),
    )
    at_gateway = grants(network.ask("a4", "10.66.0.1/32"), to="a1")
    assert at_gateway == {"10.66.0.4/32": f"*,reply *,to={POOL}"}
    assert grants(network.ask("a5", "10.66.0.1/32"), to="a1") == {}


def test_a_member_has_the_tags_of_its_group() -> None:
    network = start(*policy_rows(rule("office", "web", f"office {LAN}", "tcp/22")))
    assert LAN not in grants(network.ask("a3", "10.66.0.1/32"))
    network.change(group(tags="office"))
    assert grants(network.ask("a3", "10.66.0.1/32"))[LAN] == "tcp/22,reply"


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_group_that_a_restore_has_revoked_gives_no_tags(*, is_revoked: bool) -> None:
    network = Network(
        replace(group(tags="office"), revoked=is_revoked),
        *host("a1", of=50),
        *host("a3", "web"),
        *policy_rows(rule("office", "office", "web", "tcp/22")),
    )
    is_allowed = any(grants(network.ask("a3", "10.66.0.1/32")).values())
    assert is_allowed != is_revoked


def test_a_suspended_group_gives_no_tags_and_subscribers_are_notified() -> None:
    office = group(tags="office")
    policy = policy_rows(rule("office", "office", "web", "tcp/22"))
    network = Network(office, *host("a1", of=50), *host("a3", "web"), *policy)
    assert any(grants(network.ask("a3", "10.66.0.1/32")).values())
    assert sent(network.change(replace(office, suspended=True)))
    assert not any(grants(network.ask("a3", "10.66.0.1/32")).values())


def test_a_suspended_group_makes_no_member_an_exit() -> None:
    network = Network(group(is_exit=True), *host("a1", of=50), *host("a3"))
    network.ask("a3", "10.66.0.1/32")
    assert notifies(network.change(replace(group(is_exit=True), suspended=True)))


def test_a_device_gets_internet_grants_only_at_a_gateway_that_is_an_exit_node() -> None:
    network = start(device("d11", "guest"), device("d12", "phone", "10.66.129.0/28"))

    def exit_grants(name: str) -> str:
        described = look_up(network, name)
        assert described is not None
        return described.exit_grants

    assert exit_grants("d10") == ""
    network.change(group(tags="gw", is_exit=True))
    assert exit_grants("d10") == "*,to=0.0.0.0/0 *,to=::/0"
    network.change(*policy_rows(rule("web", "phone", "gw 0.0.0.0/0", "tcp/443")))
    assert exit_grants("d10") == "tcp/443,to=0.0.0.0/0"
    assert exit_grants("d11") == ""
    assert exit_grants("d12") == "tcp/443,from=10.66.128.12/32,to=0.0.0.0/0"  # not its network


def test_device_names_resolve_only_for_peers_that_the_policy_allows() -> None:
    network = start(*host("a4"), *policy_rows(rule("web", "phone", "web", "tcp/443")))
    names = network.service.names

    def resolve(sender: str, name: str, kind: str) -> list[str]:
        query = dns.message.make_query(name, kind).to_wire()
        response = dns.message.from_wire(
            names.answer(query, control(sender), network.now).response or b""
        )
        return [str(value) for values in response.answer for value in values]

    assert resolve("a3", "d10.wgmap", "A") == ["10.66.128.10"]
    assert resolve("a3", "10.128.66.10.in-addr.arpa", "PTR") == ["d10.wgmap."]
    assert resolve("a1", "a3.wgmap", "A") == ["10.66.0.3"]  # It carries the device's packets.
    assert resolve("a4", "d10.wgmap", "A") == []
    assert resolve("a1", "a4.wgmap", "A") == []


@pytest.mark.parametrize(
    ("sender", "client", "is_found"),
    [
        ("a1", "10.66.128.10", True),
        ("a2", "10.66.128.10", True),  # the standby
        ("a1", "10.66.130.7", True),  # behind a router
        ("a1", "10.66.128.11", False),  # Only other devices may meet the host.
        ("a1", "10.66.128.13", False),  # suspended
        ("a1", "10.66.128.99", False),  # free
        ("a1", "10.66.0.3", False),  # no device
        ("a1", "fd66::99", False),
        ("a4", "10.66.128.10", False),  # no member
        ("a5", "10.66.128.10", False),  # a member of another group
    ],
)
def test_a_gateways_dns_query_for_a_device_gets_the_answer_for_that_device(
    sender: str, client: str, *, is_found: bool
) -> None:
    network = start(
        replace(group("g51"), spec=replace(group("g51").spec, prefixes=())),
        *host("a4"),
        *host("a5", of=51),
        device("d11"),
        device("d12", "phone", "10.66.130.0/24"),
        replace(device("d13", "phone"), suspended=True),
        *policy_rows(rule("web", "phone", "web", "tcp/443")),
    )
    names = network.service.names
    options: list[Option] = [ECSOption(client, ip_address(client).max_prefixlen)]
    for name, kind in (("a3.wgmap", "A"), ("3.0.66.10.in-addr.arpa", "PTR")):
        query = dns.message.make_query(name, kind, options=options).to_wire()
        response = dns.message.from_wire(
            names.answer(query, control(sender), network.now).response or b""
        )
        assert bool(response.answer) == is_found
        assert names.answer(query[:-1], control(sender), network.now).response is None


def _allows(text: str | None, service: tuple[str, int], source: str, destination: str) -> bool:
    """Return whether grants, at a gateway or a host, allow a connection."""
    name, port = service
    wanted = Service.parse("icmp" if name == "icmp" else f"{name}/{port}")

    def matches(grant: Grant) -> bool:
        has_source = grant.source is None or ip_address(source) in grant.source
        has_destination = grant.destination is None or ip_address(destination) in grant.destination
        return has_source and has_destination and grant.service.covers(wanted)

    return any(matches(grant) for grant in parse_grants(text or "") if not grant.is_reply)


@pytest.mark.parametrize("seed", range(40))
def test_random_policies_mean_for_devices_what_they_mean_for_hosts(seed: int) -> None:
    """A pair's answer is exact, and the grants between host and gateway include it."""
    rng = Random(seed)
    policy = random_policy(rng)
    models = {f"d{n}": random_peer(rng, n, is_router=False) for n in (10, 11, 12)}
    models["a3"] = random_peer(rng, 3, is_router=False)
    rows = [device(name, " ".join(models[name].tags)) for name in ("d10", "d11", "d12")]
    network = start(*rows, *host("a3", " ".join(models["a3"].tags)), *policy_rows(policy.text))
    actions = network.ask("a1", "10.66.0.3/32")
    outer = {"a3": grants(actions, to="a3").get(POOL), "": grants(actions).get("10.66.0.3/32")}

    def address(name: str) -> str:
        return f"10.66.{128 if name in {row.name for row in rows} else 0}.{number(name)}"

    for (source, destination), service in product(permutations(models, 2), SERVICES):
        pair = address(source), address(destination)
        first, second = ((models[name], models[name].own[0]) for name in (source, destination))
        expected = policy.allows(first, second, service)
        assert _allows(services(network, *pair), service, *pair) == expected
        if expected and "a3" in (source, destination):
            assert _allows(outer["a3" if destination == "a3" else ""], service, *pair)


# Notices of changes

SUSPENDED = replace(device("d10", "phone"), suspended=True)


def subscribe(network: Network, name: str, notice: int = 0) -> None:
    cluster = network.service.consumer.tables.cluster.id
    [answer] = tell(network, name, ChangeQuery(1, cluster, 0, subscribes=True, notice=notice))
    assert isinstance(answer, Changes)
    assert answer.is_subscribed


def notices(actions: list[Action]) -> list[tuple[str, int]]:
    """Return the recipient's address and the nonce of each notice."""
    found = []
    for send in sent(actions):
        if send.destination[1] == devices.GATEWAY_PORT:
            notice = devices.decode_to_gateway(send.datagram)
            assert isinstance(notice, ChangeNotice)
            found.append((send.destination[0], notice.nonce))
    return found


def gateway_in(tenant: TenantId) -> list[Row]:
    """Return a tenant N with the group gN50, its member aN01, and last its device dN10."""
    of = 100 * tenant + 50
    member, _ = host("a1", of=of)
    assert isinstance(member, Peer)
    name = f"a{tenant}01"
    phone = f"d{tenant}10"
    phone_spec = replace(device("d10", of=of).spec, device_key=key(phone))
    return [
        Tenant(tenant),
        replace(group(f"g{of}"), tenant=tenant),
        replace(enrolled(name, "10.66.0.1/32", tenant=tenant), spec=member.spec),
        Peer(number(phone), phone, b"", b"", tenant, phone_spec, id=PeerId(number(phone))),
    ]


@pytest.mark.parametrize("responders", [1, 2])
def test_a_change_wakes_only_the_subscribed_members_of_its_tenant(responders: int) -> None:
    tenants = {TenantId(each): gateway_in(TenantId(each)) for each in (1, 3, 5)}
    shard = next(each for each in all_shards(responders) if each.has(TenantId(1)))
    rows = (row for tenant in tenants.values() for row in tenant)
    network = Network(*rows, settings=dataclasses.replace(SETTINGS, shard=shard))
    subscribe(network, "a101")
    subscribe(network, "a301")
    for tenant, woken in ((3, [control("a301")]), (5, [])):
        phone = tenants[TenantId(tenant)][-1]
        assert isinstance(phone, Peer)
        actions = network.change(replace(phone, suspended=True))
        assert [address for address, _ in notices(actions)] == woken


def test_only_an_answered_poll_that_names_a_notice_ends_its_repetitions() -> None:
    network = start()
    subscribe(network, "a1")
    [(_, nonce)] = notices(network.change(SUSPENDED))
    subscribe(network, "a1")  # It may be a delayed copy of the first poll.
    assert notices(network.tick(1))
    network.lease(0)
    assert not tell(network, "a1", ChangeQuery(1, subscribes=True, notice=nonce))
    assert notices(network.tick(3))
    network.lease(3600)
    subscribe(network, "a1", nonce)
    assert not notices(network.tick(10))


def test_a_notice_is_repeated_until_its_gateway_has_missed_a_renewal() -> None:
    network = start()
    subscribe(network, "a1")
    network.change(SUSPENDED)
    network.tick(devices.RENEWAL_S + 5)
    assert notices(network.tick(5))
    network.tick(10)
    assert not notices(network.tick(SUBSCRIPTION_S))
    assert not notices(network.change(device("d10", "phone"))), "the subscription has expired"


def ignore_notifications(network: Network, hosts: int) -> None:
    """Add hosts that look each other up, move, and acknowledge none of the moves."""
    names = [f"a{each}" for each in range(100, 100 + hosts)]
    network.change(*(row for name in names for row in host(name)))
    for asker, other in permutations(names, 2):
        network.ask(asker, f"10.66.0.{number(other)}/32", nonce=1)
    moves = (mapped(name, f"10.66.0.{number(name)}/32", version=2) for name in names)
    network.change(*moves)
    assert network.service.counters["notification.sent"] == hosts * (hosts - 1)


def test_hosts_that_fill_their_tenants_outboxes_do_not_evict_a_notice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 32)
    network = start()
    subscribe(network, "a1")
    lost = notices(network.change(SUSPENDED))
    ignore_notifications(network, hosts=10)
    assert network.service.counters["notification.queue_full"]
    assert notices(network.tick(outbox.FIRST_RETRY_S)) == lost


def test_a_notice_is_repeated_before_the_overdue_notifications_of_its_tenants_hosts() -> None:
    network = start()
    subscribe(network, "a1")
    ignore_notifications(network, hosts=10)
    network.now += outbox.FIRST_RETRY_S / 2
    lost = notices(network.change(SUSPENDED))
    network.now += 1  # The tenant has had no CPU time.
    assert notices(network.service.tick(network.now)[:1]) == lost


def test_a_member_that_has_left_its_group_gets_no_notice() -> None:
    network = start()
    subscribe(network, "a2")
    assert not notices(network.change(*host("a2"), SUSPENDED))


def test_an_answer_tells_the_gateway_that_it_is_subscribed() -> None:
    [answer] = tell(start(), "a1", ChangeQuery(1, subscribes=True))
    assert isinstance(answer, Changes)
    assert answer.is_subscribed


@pytest.mark.parametrize(
    ("is_marked", "uses_exit", "is_allowed"),
    [(False, False, True), (True, False, False), (True, True, True)],
)
def test_a_device_gets_internet_grants_only_by_its_own_or_an_inherited_right(
    *, is_marked: bool, uses_exit: bool, is_allowed: bool
) -> None:
    row = device("d11", "guest")
    spec = replace(row.spec.with_exit_set() if is_marked else row.spec, uses_exit=uses_exit)
    network = start(replace(row, spec=spec))
    network.change(group(is_exit=True))
    assert bool(look_up(network, "d11").exit_grants) == is_allowed
