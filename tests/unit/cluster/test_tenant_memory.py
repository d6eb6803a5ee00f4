"""All that a server stores for a tenant with the default limits takes less than 215 MB.

Each table is measured with a sample of its largest entries. ``state/test_quota.py`` has the rows.
"""

import tracemalloc
from collections import Counter
from collections.abc import Callable

from support.builders import tables
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.protocol import parts
from wgmap_cluster.responder import answers, backlog, lookups, notifier, outbox
from wgmap_cluster.responder.limits import MAX_REQUEST_BYTES
from wgmap_cluster.responder.shares import Quota, TenantTime
from wgmap_cluster.responder.subscriptions import Subscriptions
from wgmap_cluster.state import audit, quota, rows
from wgmap_cluster.state.state import State

ACME = TenantId(1)
SAMPLE = range(1000, 1090)  # Dictionaries of this size have just grown.


def entry_bytes(add: Callable[[int], object]) -> float:
    """Return the memory that a call of ``add`` leaves in use, on average."""
    tracemalloc.start()
    try:
        for number in SAMPLE:
            add(number)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return used / len(SAMPLE)


def network() -> tables.Network:
    """Return a responder that knows a registered router for each number of the sample."""
    made: list[rows.Row] = [rows.Tenant(ACME)]
    for number in SAMPLE:
        made.append(tables.enrolled(f"a{number}", f"fd66::{number}:0/112", tenant=ACME))
        made.append(
            tables.mapped(f"a{number}", f"fd66::{number}:0/112", tenant=ACME, rloc="192.0.2.9")
        )
    return tables.Network(*made)


def audit_bytes() -> float:
    state = State()
    name = "n" * 63
    detail = "d" * audit.MAX_DETAIL

    def add(number: int) -> None:
        row = rows.Audit(
            number,
            1.0,
            "w" * 25,
            name,
            name,
            "enrol",
            name,
            detail,
            ACME,
            "a" * 39,
            tenant_name=name,
        )
        (chunk,) = rows.pack([row], 1 << 20)
        state.put(*rows.unpack(chunk))

    never_refused = 3 * quota.TENANT_PEERS  # Each is suspended, revoked and deleted.
    count = audit.TENANT_ROWS + never_refused + audit.MAX_CLONE_ROWS
    return 2 * count * entry_bytes(add)  # in the replica and in the admin process


def subscription_bytes() -> float:
    """Return the memory of a full quota, if all peers are subscribers and subjects."""
    table = Subscriptions(Quota(1 << 20, 1 << 20))
    agents = {number: tables.enrolled(f"a{number}", tenant=ACME) for number in SAMPLE}
    per_agent = notifier.TENANT_SUBSCRIPTIONS // quota.TENANT_PEERS

    def add_agent(number: int) -> None:
        subjects = [agents[SAMPLE[(number + n) % len(SAMPLE)]].number for n in range(per_agent)]
        for subject in subjects:
            table.add(subject, agents[number], (1 << 60) + subject, float(subject))
        table.on_check(agents[number], dict.fromkeys(subjects, 0), 1.0, is_last_page=False)

    return quota.TENANT_PEERS * entry_bytes(add_agent)


def notification_bytes() -> float:
    outboxes = network().service._notifier.outboxes
    agents = SAMPLE[: len(SAMPLE) * quota.TENANT_PEERS // outbox.TENANT_PENDING]

    def add(number: int) -> None:
        outboxes.send(
            outboxes.get_or_add(PeerNumber(agents[number % len(agents)]), PeerNumber(number)), 1.0
        )

    entry_bytes(add)  # This fills the cache of records, which is counted apart.
    for agent in agents:
        outboxes.discard(PeerNumber(agent))
    return outbox.TENANT_PENDING * entry_bytes(add)


def message_bytes() -> float:
    queue = backlog.Backlog(Counter(), TenantTime(1.0))
    refreshes = network().service._refreshes
    reassembly = parts.Reassembly()

    def source(number: int) -> tuple[str, int]:
        return tables.control(f"a{number}"), number

    def add_datagram(number: int) -> None:
        queue.add(backlog.QueuedDatagram(bytes(parts.PACKET_BYTES), source(number), 1.0, ACME))

    def add_refresh(number: int) -> None:
        refreshes.add(bytes(MAX_REQUEST_BYTES), source(number), ACME, 1.0)

    def add_part(number: int) -> None:
        first, _ = parts.split(1000 * number.to_bytes(2), parts.PACKET_BYTES)
        reassembly.add(first, number // 4, ACME)

    queues = 4  # three classes, and the polls
    return (
        queues * backlog.TENANT_QUEUED * entry_bytes(add_datagram)
        + lookups.TENANT_REFRESHES * entry_bytes(add_refresh)
        + parts.MAX_HELD_PER_TENANT * entry_bytes(add_part)
    )


def cache_bytes() -> float:
    """Return the cache's share, and for each peer the most that it fails to count."""
    consumer = network().service.consumer
    peers = consumer.tables.peers

    def add(number: int) -> None:
        verdict = consumer.verdicts.about(peers[PeerNumber(number)], peers[PeerNumber(number)])
        assert verdict is not None
        consumer.answers.peer_records(PeerNumber(number), verdict)

    return answers.TENANT_CACHED_BYTES + quota.TENANT_PEERS * entry_bytes(add)


def test_the_default_memory_quotas_add_up_to_a_tenth_of_the_smallest_server() -> None:
    used = {
        "rows": quota.TENANT_BYTES,
        "audit": audit_bytes(),
        "subscriptions": subscription_bytes(),
        "notifications": notification_bytes(),
        "messages": message_bytes(),
        "caches": cache_bytes(),
    }
    assert sum(used.values()) <= 215_000_000, used
