"""The records of the simulated clients: notifications, foreign keys and subscribed hosts."""

from collections.abc import Callable, Mapping
from typing import cast

from wgmap.addresses import host_prefix
from wgmap.lisp.messages import Eid, Locator, Record
from wgmap_chaos.crowd.events import Answer, Notification
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import Identity
from wgmap_chaos.history.records import Call
from wgmap_chaos.workloads import probes, replication
from wgmap_chaos.workloads.census import LIVE_S, Tally
from wgmap_chaos.workloads.fleet import Plan
from wgmap_chaos.workloads.recorded_crowd import NotificationRecorder
from wgmap_cluster.stream.shards import all_shards

PLAN = Plan("", 1, 4, [0, *range(101, 111)], 44, 3, 0, 0, 0, 0, 0, 0, 0, has_probes=True)
CLIENTS = list(map(PLAN.client, range(PLAN.clients)))
HOSTS = [*CLIENTS, *PLAN.witnesses(), PLAN.deaf(), *probes.identities()]
SERVERS = ("ms1", "ms2", "ms3")


def record_of(host: Identity, number: int) -> Record:
    locator = Locator(host.underlay[0], number, host.data_key)
    return Record(Eid(host_prefix(host.eids[0]), host.tenant), (locator,), 60, authoritative=True)


def notified(host: Identity, *records: Record) -> list[tuple[int | None, bool]]:
    calls = list[Call]()
    recorder = NotificationRecorder(calls.append)
    for record in records:
        recorder.on_notification(host, Notification(0.0, "ms1", 0, (record,)))
    return [(call.result, call.is_foreign) for call in calls]


def test_only_a_notification_of_another_registration_is_recorded() -> None:
    neighbour = PLAN.client(len(PLAN.tenants))
    records = [record_of(neighbour, number) for number in (7, 7, 8, 8)]
    assert notified(PLAN.client(0), *records) == [(7, False), (8, False)]


def test_a_foreign_key_is_recorded_even_with_the_eid_and_number_of_the_last_notification() -> None:
    own, stranger = PLAN.client(1), PLAN.client(2)
    honest = record_of(own, 7)
    leak = Record(honest.eid, record_of(stranger, 7).locators, 60)
    assert notified(own, honest, leak) == [(7, False), (7, True)]


def test_hosts_share_eids_across_tenants_but_no_name_key_or_underlay_address() -> None:
    owned = [
        each
        for host in HOSTS
        for each in (host.name, host.data_key, host.control_address, *host.underlay)
    ]
    assert len(set(owned)) == len(owned)
    assert len({(host.tenant, host.eids) for host in HOSTS}) == len(HOSTS)
    assert PLAN.client(0).eids == PLAN.client(1).eids


def test_no_host_has_the_name_of_a_peer_that_the_writes_enrol_and_revoke() -> None:
    written = set(map(replication.peer_name, range(len(HOSTS))))
    assert written.isdisjoint(host.name for host in HOSTS)


def test_each_responder_has_a_witness() -> None:
    for shard in all_shards(PLAN.responders):
        assert any(shard.has(witness.tenant) for witness in PLAN.witnesses())


class FakeHost:
    """A host that is subscribed at the servers in ``incarnations``, which all answer it."""

    identity = PLAN.client(0)
    is_settled = True

    def __init__(self, *servers: str) -> None:
        self.incarnations = dict.fromkeys(servers, b"first")
        self.silent: set[str] = set()

    def is_subscribed_at(self, live: Mapping[str, bytes]) -> bool:
        return len(self.incarnations.items() & live.items()) >= 2

    def look_up(self, now: float, _: object, done: Callable[[Answer], None], only: str) -> None:
        if only not in self.silent:
            done(Answer(now, only, 0, (record_of(self.identity, 1),)))


def as_host(fake: FakeHost) -> Host:
    return cast("Host", fake)


def counter(witness: FakeHost, *hosts: FakeHost) -> Callable[[float], int]:
    tally = Tally(as_host(witness), list(map(as_host, hosts)))

    def count(time: float) -> int:
        tally.ask(time, SERVERS)
        return tally.count(time)

    return count


def test_the_hosts_of_a_silent_server_do_not_count_until_they_have_subscribed_elsewhere() -> None:
    witness, affected = FakeHost(*SERVERS), FakeHost("ms1", "ms2")
    count = counter(witness, affected, FakeHost("ms2", "ms3"))
    assert count(0) == 2
    witness.silent.add("ms1")
    assert count(2 * LIVE_S) == 1
    affected.incarnations["ms3"] = b"first"
    assert count(3 * LIVE_S) == 2


def test_a_host_that_has_missed_a_restart_does_not_count() -> None:
    witness = FakeHost(*SERVERS)
    count = counter(witness, FakeHost("ms1", "ms2"))
    assert count(0) == 1
    witness.incarnations["ms1"] = b"second"
    assert count(1) == 0


def test_a_new_contact_does_not_lower_the_count_while_the_servers_stay_the_same() -> None:
    host = FakeHost("ms1", "ms2")
    count = counter(FakeHost(*SERVERS), host)
    assert count(0) == 1
    del host.incarnations["ms2"]
    assert count(1) == 1
