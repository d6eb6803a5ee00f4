"""Real agents and responders under a policy: the grants that reach each host's filter."""

from ipaddress import ip_network
from itertools import count
from unittest.mock import patch

import pytest

from support.builders.policies import policy_commands, rule
from support.builders.tables import request
from support.sim.agents.cluster import COMMIT_S
from support.sim.agents.host import DATA_PORT, TTL_MINUTES, Host
from support.sim.agents.lab import Lab
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import NOTIFIES, Eid, Locator, MapRegister, Record
from wgmap_agent.core.packet import Header
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Kind
from wgmap_cluster.responder import notifier
from wgmap_cluster.state.commands import Done, Register, decode

WIDE = rule("database", "web", "db", "tcp/22", "tcp/5432")
NARROW = rule("database", "web", "db", "tcp/5432")
IN_FORCE_S = 2.0
pytestmark = [pytest.mark.parametrize("delay", [0.0, 0.02]), pytest.mark.pairwise]


def apply(lab: Lab, text: str) -> None:
    for command in policy_commands(text):
        assert isinstance(lab.apply(command), Done)


def start(delay: float, policy: str | None, servers: int = 3) -> tuple[Lab, Host, Host]:
    lab = Lab(delay=delay, agents=0, servers=servers)
    web = lab.start_host(1)
    db = lab.start_host(2)
    lab.set_peer(web, tags=("web",))
    lab.set_peer(db, tags=("db",))
    if policy is not None:
        apply(lab, policy)
    lab.start()
    return lab, web, db


def connected(delay: float, policy: str | None = WIDE) -> tuple[Lab, Host, Host]:
    lab, web, db = start(delay, policy)
    lab.time_ping(web, db)
    lab.run(20)
    assert lab.is_up()
    return lab, web, db


def grants(host: Host, source: Host) -> str:
    """Return the grants of a peer's address at a host."""
    if not host.agent.access.is_enforced:
        return "everything"
    return host.agent.access.grants.get(ip_network(source.eid), "")


def test_a_first_policy_gives_a_connected_peer_its_own_share_of_connections(delay: float) -> None:
    lab, web, db = connected(delay, policy=None)
    owner = Kind.OWNER, ip_network(web.eid)
    assert owner not in db.agent._tunnels.state
    apply(lab, WIDE)
    lab.wait_until(lambda: owner in db.agent._tunnels.state, IN_FORCE_S)


def test_a_first_contact_takes_no_extra_round_trip(delay: float) -> None:
    lab, web, db = start(delay, WIDE)
    assert lab.time_ping(web, db) == pytest.approx(lab.first_contact_s, abs=1e-6)
    assert grants(db, web) == "tcp/22 tcp/5432"
    assert grants(web, db) == "tcp/22,reply tcp/5432,reply"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "expected"), [(NARROW, "tcp/5432"), ("", "")], ids=["narrowed", "denied"]
)
def test_a_reply_packet_after_the_tunnel_closed_fetches_the_current_grants(
    delay: float, policy: str, expected: str
) -> None:
    lab, web, db = connected(delay)
    lab.run(Settings().idle_timeout_s + 300)
    assert (grants(db, web), grants(web, db)) == ("", "")
    apply(lab, policy)
    lab.run(IN_FORCE_S)
    db.call(db.agent.on_dropped_answers, [Header(db.eid, web.eid)])
    lab.run(IN_FORCE_S)
    assert grants(db, web) == expected
    assert grants(web, db).removesuffix(",reply") == expected


@pytest.mark.slow
def test_answers_to_many_former_clients_leave_lookups_for_first_packets(delay: float) -> None:
    lab, web, db = start(delay, WIDE)
    clients = [db.eid + 1 + number for number in range(2 * Settings().max_lookups)]
    web.call(web.agent.on_dropped_answers, [Header(web.eid, client) for client in clients])
    assert not web.agent._lookups.is_full(), "the reserve of the tunnels is left"
    assert lab.time_ping(web, db) < IN_FORCE_S


def test_without_a_policy_no_filter_is_needed(delay: float) -> None:
    _, web, db = connected(delay, None)
    assert not web.agent.access.is_enforced
    assert not db.agent.access.is_enforced


@pytest.mark.parametrize("before", [None, WIDE])
def test_narrowing_a_policy_keeps_the_tunnel_up(delay: float, before: str | None) -> None:
    lab, web, db = connected(delay, before)
    resets = lab.resets()
    apply(lab, NARROW)
    lab.wait_until(lambda: grants(db, web) == "tcp/5432", IN_FORCE_S)
    lab.run(10)
    assert (lab.resets(), lab.is_up()) == (resets, True)


@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize(("policy", "left"), [(NARROW, "tcp/5432"), ("", "")], ids=["old", "new"])
def test_a_reordered_old_notification_does_not_preserve_a_withdrawn_grant(
    delay: float, servers: int, policy: str, left: str
) -> None:
    lab, web, db = start(delay, policy, servers)
    web.app.ping(db.eid)
    lab.run(20)
    with patch.object(db.agent, "on_server_message") as delayed:
        apply(lab, WIDE)
        web.app.ping(db.eid)
        lab.run(0.3)
    with patch.object(web.agent, "on_server_message"):  # A hostile peer keeps its end open.
        apply(lab, policy)
        lab.run(0.3)
        for message in delayed.call_args_list:
            db.call(db.agent.on_server_message, *message.args[1:])
        assert "tcp/22" in grants(db, web)
        lab.run(IN_FORCE_S)
    assert grants(db, web) == left


def test_a_right_ends_although_its_subscription_was_refused(
    delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "MAX_SUBSCRIPTIONS_PER_AGENT", 0)
    lab, web, db = connected(delay)
    apply(lab, NARROW)
    lab.run(IN_FORCE_S)
    assert grants(db, web) == "tcp/5432"
    lab.set_peer(web, tags=())
    lab.run(IN_FORCE_S)
    assert not db.data.peers


def test_a_denied_pair_loses_its_tunnel_and_reconnects_when_allowed_again(delay: float) -> None:
    lab, web, db = connected(delay)
    apply(lab, "")
    lab.wait_until(lambda: not (web.data.peers or db.data.peers), IN_FORCE_S)
    ping = web.app.ping(db.eid)
    lab.run(2 * delay + 0.001)
    assert web.app.errors == 1
    apply(lab, NARROW)
    lab.run(IN_FORCE_S)
    assert lab.time_ping(web, db) < 0.5, lab.trace()
    assert ping not in db.app.received


@pytest.mark.parametrize("fault", ["all responders restart", "a server dies"])
def test_a_policy_change_is_enforced_within_30_s_after_a_fault(delay: float, fault: str) -> None:
    lab, web, db = connected(delay)
    if fault == "a server dies":
        name = next(server.name for server in db.status().servers if server.preferred)
        next(server for server in lab.servers if server.info.name == name).die()
    else:
        for server in lab.servers:
            server.restart()
    lab.run(30)
    apply(lab, NARROW)
    lab.wait_until(lambda: grants(db, web) == "tcp/5432", IN_FORCE_S)


@pytest.mark.parametrize("dead_server", range(3))
def test_a_change_of_tags_cuts_a_pair_while_its_server_is_dead(
    delay: float, dead_server: int
) -> None:
    lab, web, db = connected(delay)
    lab.servers[dead_server].die()
    lab.set_peer(web, tags=("guest",))
    lab.wait_until(lambda: not (web.data.peers or db.data.peers), IN_FORCE_S)
    lab.revive_servers()
    lab.set_peer(web, tags=("web",))
    lab.run(IN_FORCE_S)
    assert lab.time_ping(web, db) < 0.5, lab.trace()


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "most"), [("", ""), (NARROW, "tcp/5432")])
def test_a_partitioned_server_with_an_old_policy_adds_no_grant(
    delay: float, policy: str, most: str
) -> None:
    """The sender asks only a server that is cut off, and still has the wide policy."""
    lab, web, db = start(delay, WIDE)
    stale, *others = lab.servers
    stale.cut_off()
    apply(lab, policy)
    for server in others:
        lab.network.block(web.address, server.addresses[0])
    web.app.ping_every(0.5, db.eid, 120)
    lab.world.run(60, lambda: grants(db, web) not in ("", most))
    assert db.counter("notification_received") > 0
    assert grants(db, web) == most, lab.trace()


def test_a_reboot_without_servers_brings_no_old_grant_back(delay: float) -> None:
    lab, web, db = connected(delay)
    apply(lab, NARROW)
    lab.wait_until(lambda: grants(db, web) == "tcp/5432", IN_FORCE_S)
    for server in lab.servers:
        server.die()
    db.reboot()
    lab.time_outage(web, db, 120)
    assert grants(db, web) == "tcp/5432"


@pytest.mark.slow
def test_a_host_that_cannot_enforce_the_policy_has_no_tunnel(delay: float) -> None:
    lab, web, db = connected(delay)
    db.call(lambda now: db.agent.set_isolated(now, is_isolated=True))
    pings = web.app.ping_every(1.0, db.eid, 30)
    lab.run(70)
    assert (db.app.delivery(pings).lost, db.data.peers) == (30, {})
    db.call(lambda now: db.agent.set_isolated(now, is_isolated=False))
    lab.time_outage(web, db, 60)


@pytest.mark.slow
def test_a_change_of_keys_keeps_no_old_grant_on_the_disk(delay: float) -> None:
    """The sender registers another key, and completes no handshake with it."""
    lab, web, db = connected(delay)
    lab.network.cut_agents_apart()
    web.rotate(9)
    lab.run(5)
    apply(lab, NARROW)
    lab.wait_until(lambda: grants(db, web) == "tcp/5432", IN_FORCE_S)
    lab.run(60)
    for server in lab.servers:
        server.die()
    db.reboot()
    lab.run(30)
    assert grants(db, web) in ("", "tcp/5432")


@pytest.mark.slow
def test_a_peer_cannot_keep_a_right_by_a_record_that_looks_outdated(delay: float) -> None:
    """The sender makes a Map-Version wrap around, and then registers a key of zeros."""
    lab = Lab(delay=delay, agents=0, servers=1)  # A single server commits fast enough.
    web = lab.start_host(1, "10.66.50.0/24")
    db = lab.start_host(2)
    lab.set_peer(web, tags=("web",))
    lab.set_peer(db, tags=("db",))
    office = rule("office", "web 10.66.50.0/24", "db", "icmp")
    apply(lab, WIDE + office)
    lab.start()
    lab.time_ping(web, db)
    lab.run(20)
    web.stop()
    nonces = count(web.saved.nonce + 1)
    own = f"{web.eid}/32"
    held = "10.66.50.1/32"
    other = "10.66.50.2/32"

    def register(*prefixes: str, key: bytes = bytes(web.data_key), weight: int = 0) -> None:
        records = []
        for each in prefixes:
            locator = Locator(web.address, DATA_PORT, key, weight=weight if each == other else 0)
            records.append(Record(Eid(ip_network(each)), (locator,), TTL_MINUTES))
        message = encode(MapRegister(next(nonces), tuple(records)))
        web.send_lisp(lab.servers[0].info.control_address, message)

    earlier_commands = len(lab.driver.log)
    # A withdrawn prefix passes its version on to all others in the same network.
    for step in range(2046):
        register(own, held, other, weight=step % 2)
        lab.world.run(0.02)  # within the rate of registrations
    for step in range(12):  # These changes share one notification.
        register(own, *[held] * (step % 2), key=bytes(32))
        lab.world.run(1.5 * COMMIT_S)
    lab.run(1)
    commands = map(decode, lab.driver.log[earlier_commands:])
    assert sum(isinstance(command, Register) for command in commands) == 2046 + 12
    apply(lab, NARROW + office)
    lab.run(IN_FORCE_S)
    assert grants(db, web) in ("", "tcp/5432")


@pytest.mark.slow
def test_a_narrowed_policy_reaches_a_destination_cut_off_from_the_only_server_queried(
    delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sender's lookups renew its mapping at one server, which is then cut off."""
    monkeypatch.setattr("support.sim.agents.host.TTL_MINUTES", 2)
    lab, web, db = connected(delay)
    name = next(server.name for server in db.status().servers if server.preferred)
    chosen = next(server for server in lab.servers if server.info.name == name)
    for _ in range(5):
        lookup = request(f"{db.eid}/32", nonce=NOTIFIES | int(1000 * lab.world.wall_time) << 16)
        web.send_lisp(chosen.info.control_address, lookup)
        lab.run(30)
    chosen.cut_off()
    apply(lab, NARROW)
    lab.run(30)
    assert grants(db, web) == "tcp/5432"
