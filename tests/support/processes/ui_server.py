"""An in-memory cluster behind a real admin socket and TLS. Arguments: DIRECTORY and PEERS.

It prints its URL, and then answers each command of its standard input with one line. ``lose NAME``
and ``hear NAME`` disconnect and reconnect a server, ``enrol NAME NUMBER`` enrols a peer,
``tag NAME TAG`` tags it, and ``tell AGENT SUBJECT STATE`` records a notification. ``tenants`` adds
the tenants acme and globex, ``customers COUNT`` many empty ones, and
``token ROLE TENANT`` prints a new token. ``drop NAME TENANT`` makes a peer come online and go
offline, last seen three hours ago.
"""

import asyncio
import ipaddress
import math
import random
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import Cluster
from support.builders.tls_api import issue, opening
from support.fakes.contacts import Responders
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.admin.api.bills import parse_month
from wgmap_cluster.admin.api.history import SAMPLE_S, Sample
from wgmap_cluster.state.commands import CloseMonth, Reading, RecordUsage, Revoke, SetPresence
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Locator, Mapping, Peer, Presence, Registration, Role, Traffic
from wgmap_cluster.state.state import State

FIRST = int(ipaddress.ip_address("10.64.0.0"))
BY_HAND = ("cpe-berlin-01", "cpe-hamburg-02", "router-office", "backup-vault", "build-farm-7")
MANY = len(BY_HAND) + 1  # the number of the first peer that is not one of these
SEEN_S = 1_700_000_000
# The API refuses such a tag. The page must not rely on that.
HOSTILE_TAG = "<img/src=x/onerror=alert(1)>"
LONG_NAME = "w" * 63


def fill(state: State, count: int) -> None:
    """Insert ``count`` peers into the tables; nine in ten are registered."""
    state.put(replace(state.cluster, last_peer=MANY + count - 1))
    for number, peer in enumerate(range(MANY, MANY + count)):
        prefix = bytes((32,)) + (FIRST + number).to_bytes(4)
        control = ipaddress.ip_address("fd77:676d:6170::").packed[:8] + (1000 + number).to_bytes(8)
        key = number.to_bytes(4) * 8
        state.put(
            Peer(
                PeerNumber(peer),
                f"cpe-{number:06d}",
                key,
                control,
                DEFAULT_TENANT,
                PeerSpec((PackedPrefix(prefix),)),
            )
        )
        state.put(Presence(PeerNumber(peer), number % 10 != 9, SEEN_S))
        if number % 10 == 9:
            continue
        state.put(Registration(PeerNumber(peer), 1, b"", 0.0, 60, key))
        place = Locator((0xC6120000 + number).to_bytes(4), 51820, 1, 100)
        state.put(
            Mapping(
                DEFAULT_TENANT,
                PackedPrefix(prefix),
                PeerNumber(peer),
                key,
                (place,),
                60,
                1 + number % 7,
            )
        )


def past(minutes: int = 60) -> list[Sample]:
    """Return an hour of plausible, reproducible metric samples."""
    rng = random.Random(7)
    now = datetime.now(UTC)
    count = int(minutes * 60 / SAMPLE_S)
    samples: list[Sample] = []
    for number in range(count):
        load = 900 + 250 * math.sin(number / 40) + rng.uniform(-60, 60)
        slow = 0.0025 if rng.random() > 0.004 else 0.01
        samples.append(
            {
                "number": number + 1,
                "time": (now - timedelta(seconds=SAMPLE_S * (count - number))).isoformat(),
                "lookups_per_s": round(load, 1),
                "lookup_p50_s": 0.00025 if load < 1050 else 0.0005,
                "lookup_p99_s": slow,
                "peer_notifications_per_s": round(load / 100, 1),
                "peer_notifications_timed_out_per_s": 0.2 if rng.random() < 0.05 else 0.0,
                "peer_notification_p50_s": 0.02 if load < 1050 else 0.03,
                "peer_notification_p99_s": 0.05 if rng.random() > 0.1 else 0.1,
                "registrations_per_s": round(load / 30, 1),
                "fsync_p99_s": 0.001 if rng.random() > 0.02 else 0.005,
                "shed_per_s": 0.0,
            }
        )
    return samples


async def add_usage(cluster: Cluster) -> None:
    """Add traffic to the default tenant, in December 2026."""
    await cluster.apply(CloseMonth(parse_month("2026-12"), 0))
    traffic = Traffic(1536, 3 << 30, 1 << 20, 700, 512, 512, other_in=5 << 20, other_out=5 << 20)
    await cluster.apply(RecordUsage("ms1", (Reading(DEFAULT_TENANT, b"", traffic),)))


async def drop(cluster: Cluster, name: str, tenant: int) -> None:
    """Let a peer come online, and go offline as last seen three hours ago."""
    number = cluster.machine.state.names[TenantId(tenant)][name]
    now_s = int(datetime.now(UTC).timestamp())
    for is_online in (True, False):
        presence = Presence(number, is_online, now_s - 3 * 3600)
        await cluster.apply(SetPresence((presence,), wall_s=now_s))


async def add_tenants(cluster: Cluster) -> None:
    """Add two tenants whose peers share a name and an address. The pool of globex is empty."""
    whole_pool = "10.66.100.4/30"
    await cluster.apply(state_machine.set_tenant(1, name="acme"))
    pool = (state_machine.prefix(whole_pool),)
    await cluster.apply(state_machine.set_tenant(2, name="globex", pool=pool))
    peers = (
        (1, "router-office", "10.66.100.7/32"),
        (2, "router-office", whole_pool),
        (1, "cpe-10", "10.66.100.10/32"),
        (1, "cpe-9", "10.66.100.9/32"),
        (1, LONG_NAME, "fd66::1111:2222:3333:4444/128"),
    )
    for number, (tenant, name, prefix) in enumerate(peers, 30):
        await cluster.apply(state_machine.enrol(name, number, prefix, tenant=tenant))
    state = cluster.machine.state
    peer = state.peer(LONG_NAME, TenantId(1))
    assert peer is not None
    state.put(replace(peer, spec=replace(peer.spec, tags=(HOSTILE_TAG, LONG_NAME))))


async def _obey(cluster: Cluster, line: str) -> str:  # noqa: C901  # a case for each command
    match line.split():
        case ["tenants"]:
            await add_tenants(cluster)
        case ["customers", count]:
            for each in range(1, int(count) + 1):
                await cluster.set_tenant(100 + each, name=f"customer-{each}")
        case ["token", role, tenant]:
            return await issue(
                cluster, f"{role}-{tenant}", Role[role.upper()], TenantId(int(tenant))
            )
        case ["usage"]:
            await add_usage(cluster)
        case ["drop", name, tenant]:
            await drop(cluster, name, int(tenant))
        case ["lose", name]:
            cluster.log.lose(name)
        case ["hear", name]:
            cluster.log.hear(name, cluster.log.index)
            cluster.log.followers.add(name)
        case ["enrol", name, number]:
            await cluster.apply(state_machine.enrol(name, int(number), f"10.66.{number}.0/24"))
        case ["tag", name, tag]:
            await cluster.apply(state_machine.set_peer(cluster.machine, name, tags=(tag,)))
        case ["tell", agent, subject, state]:
            names = cluster.machine.state.names[DEFAULT_TENANT]
            cluster.responders.tell(names[agent], names[subject], state=state)
        case _:
            raise ValueError(line)
    return "done"


def talk(responders: Responders) -> None:
    """Record reproducible notifications between peers, many of them for the office router."""
    rng = random.Random(5)
    for number in range(26):
        peer = MANY + rng.randrange(40)
        other = rng.choice((1, 2, 3, 4, MANY + 21))
        age_s = rng.uniform(1, 60 * number + 5)
        responders.tell(peer, other, age_s)
        responders.tell(other, peer, age_s, "timed_out" if number == 20 else "sent")


async def run(directory: Path, count: int) -> None:
    """Serve until the standard input ends."""
    async with opening(directory) as opened:
        cluster = opened.cluster
        cluster.api.history._samples.extend(past())
        for number, name in enumerate(BY_HAND, 1):
            own = f"10.66.{number}.0/24"
            at = f"192.0.2.{20 + number}"
            await cluster.apply(state_machine.enrol(name, number, own, f"fd66::{number}/128"))
            await cluster.apply(state_machine.register(number, 1, own, at=at, data=100 + number))
        await cluster.apply(Revoke("build-farm-7", state_machine.ORIGIN))
        state = cluster.machine.state
        for number in state.peer_mappings:
            state.put(Presence(number, online=True, seen_s=SEEN_S))
        fill(state, count)
        cluster.api.fleet._rebuild(state)  # No command has told the index of these rows.
        await cluster.api.fleet.settle()
        talk(cluster.responders)
        cluster.log.hear("ms2", cluster.log.index, agents=4)
        cluster.log.hear("ms3", cluster.log.index, agents=4)
        sys.stdout.write(f"{opened.url}\n")
        sys.stdout.flush()
        loop = asyncio.get_running_loop()
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            sys.stdout.write(f"{await _obey(cluster, line)}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(run(Path(sys.argv[1]), int(sys.argv[2])))
