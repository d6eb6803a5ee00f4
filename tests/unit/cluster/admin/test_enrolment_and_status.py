"""Enrolment, revocation, status and resolution, on the real state machine and a fake log."""

import asyncio
import ipaddress
from dataclasses import replace
from pathlib import Path

import pytest

from support.builders import state_machine
from support.builders.admin_cluster import STALENESS_S, Cluster, config, found
from support.fakes.cluster_log import ClusterLog
from support.waiting import eventually
from wgmap import __version__
from wgmap.errors import ConfigError, ConflictError, NotFoundError, UnavailableError, WgmapError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api.peers import Enrolment
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.log.interface import LogStatus, Proposal
from wgmap_cluster.state.commands import Origin, RestoreBegin, RestoreRows
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Mapping, Revocation, pack
from wgmap_cluster.stream.notes import ServerNote

WALL = "2026-11-22T18:00:00+00:00"
ORIGIN = Origin("ms1", "root", WALL)
A1 = Enrolment(
    name="a1",
    prefixes=(ipaddress.ip_network("10.66.1.1/32"), ipaddress.ip_network("fd66::1/128")),
    control_key=PublicKey(state_machine.key(1)),
)


def like_a1(**other: object) -> Enrolment:
    """Enrol a1 with other values and without validation, as an old client might."""
    return A1.model_copy(update=other)


@pytest.fixture
async def cluster(tmp_path: Path) -> Cluster:
    return await found(tmp_path / "unused.sock")


async def add(cluster: Cluster, enrolment: Enrolment = A1) -> bool:
    return (await cluster.api.peers.add_peer(enrolment, ORIGIN))["changed"]


async def test_same_enrolment_again_changes_nothing(cluster: Cluster) -> None:
    assert await add(cluster)
    before = dict(cluster.machine.state.audit)

    assert not await add(cluster)
    assert cluster.machine.state.audit == before


async def test_operator_and_server_are_audited(cluster: Cluster) -> None:
    await add(cluster)

    row = list(cluster.machine.state.audit.values())[-1]
    assert (row.server, row.operator, row.wall, row.action) == ("ms1", "root", WALL, "enrol")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"name": "a2"}, ConflictError),  # the key is a1's
        ({"limit": 7}, ConflictError),  # the name is taken by other values
        ({"name": "A1", "control_key": PublicKey(state_machine.key(2))}, ConflictError),
        ({"tenant": "t7"}, NotFoundError),
        (
            {"name": "a2", "control_key": PublicKey(state_machine.key(2))},
            ConflictError,
        ),  # the prefixes
        ({"name": "x" * 64, "control_key": PublicKey(state_machine.key(2))}, ConfigError),
        ({"name": "a b", "control_key": PublicKey(state_machine.key(2))}, ConfigError),
        ({"name": "a2", "control_key": None}, ConfigError),
    ],
    ids=[
        "key",
        "other values",
        "case",
        "tenant",
        "prefix",
        "long name",
        "bad name",
        "no identity",
    ],
)
async def test_a_conflicting_or_invalid_enrolment_is_refused(
    cluster: Cluster, change: dict[str, object], error: type[WgmapError]
) -> None:
    await add(cluster)

    with pytest.raises(error):
        await add(cluster, like_a1(**change))
    assert [peer.name for peer in cluster.machine.state.peers.values()] == ["a1"]


@pytest.mark.parametrize(
    "prefix",
    [
        "fd77:676d:6170::/96",  # inside the control prefix
        "fd77::/16",  # around it
        "fd77:6d65::/120",  # the mesh
        "224.0.0.0/8",
        "ff02::/16",
        "127.0.0.1/32",
        "::/0",
        "8.8.8.0/24",  # outside the overlay
    ],
)
async def test_a_reserved_prefix_or_one_outside_the_overlay_is_refused(
    cluster: Cluster, prefix: str
) -> None:
    with pytest.raises(ConfigError, match=r"prefix"):
        await add(cluster, like_a1(prefixes=(ipaddress.ip_network(prefix),)))
    assert not cluster.machine.state.peers


async def test_more_specific_prefix_inside_another_peers_is_allowed(cluster: Cluster) -> None:
    await add(cluster, like_a1(prefixes=(ipaddress.ip_network("10.66.0.0/24"),)))
    inside = (ipaddress.ip_network("10.66.0.7/32"),)

    assert await add(
        cluster, like_a1(name="a2", control_key=PublicKey(state_machine.key(2)), prefixes=inside)
    )


async def test_same_prefix_in_another_tenant_is_allowed(cluster: Cluster) -> None:
    await add(cluster)
    await cluster.set_tenant(2)

    assert await add(
        cluster, like_a1(name="a2", control_key=PublicKey(state_machine.key(2)), tenant=2)
    )


async def test_too_large_a_request_is_refused(cluster: Cluster) -> None:
    many = tuple(ipaddress.ip_network((10 << 24 | n, 32)) for n in range(65))

    with pytest.raises(ConfigError, match="64"):
        await add(cluster, like_a1(prefixes=many))
    with pytest.raises(ConfigError, match="the limit is 34816"):
        await add(cluster, like_a1(allowed_endpoints=100 * many))


@pytest.mark.parametrize("fault", ["no quorum", "no answer"])
async def test_changes_fail_as_unavailable_without_a_quorum_or_its_reply(
    cluster: Cluster, fault: str
) -> None:
    await cluster.apply(state_machine.enrol("stolen", 99, "10.66.99.1/32"))
    cluster.log.quorum = fault != "no quorum"
    cluster.log.loses_answers = fault == "no answer"

    with pytest.raises(UnavailableError, match="try again"):
        await add(cluster)
    with pytest.raises(UnavailableError, match="try again"):
        await cluster.api.revocations.revoke_peer("stolen", ORIGIN)


async def test_retrying_an_enrolment_after_a_lost_reply_succeeds(cluster: Cluster) -> None:
    cluster.log.loses_answers = True
    with pytest.raises(UnavailableError):
        await add(cluster)

    cluster.log.loses_answers = False
    assert not await add(cluster)


async def test_a_peer_is_shown_with_its_registration_state_and_mappings(cluster: Cluster) -> None:
    await add(cluster)
    enrolled = cluster.api.peers.show_peer("a1")
    assert (enrolled["registered"], enrolled["last_seen"]) == (False, None)

    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))
    registered = cluster.api.peers.show_peer("a1")
    assert registered["registered"]
    (mapping,) = cluster.api.peers.show_peer("a1")["mappings"]
    assert mapping["prefix"] == "10.66.1.1/32"

    await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    revoked = cluster.api.peers.show_peer("a1")
    assert (revoked["registered"], revoked["revoked"]) == (False, True)


async def test_showing_or_revoking_an_unknown_peer_fails_as_not_found(cluster: Cluster) -> None:
    with pytest.raises(NotFoundError, match="a9"):
        cluster.api.peers.show_peer("a9")
    with pytest.raises(NotFoundError, match="a9"):
        await cluster.api.revocations.revoke_peer("a9", ORIGIN)


async def test_revocation_is_confirmed_by_all_servers(cluster: Cluster) -> None:
    await add(cluster)
    async with asyncio.timeout(STALENESS_S):
        revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)

    assert (revoked["confirmed"], revoked["unconfirmed"]) == (["ms1", "ms2", "ms3"], [])
    assert 0 <= revoked["duration_s"] < STALENESS_S


async def test_revocation_waits_for_a_slow_server(cluster: Cluster) -> None:
    await add(cluster)
    cluster.log.followers.discard("ms3")
    revoking = asyncio.create_task(cluster.api.revocations.revoke_peer("a1", ORIGIN))
    await eventually(lambda: bool(cluster.machine.state.revocations))
    assert not revoking.done()

    cluster.log.hear("ms3", cluster.log.index)
    assert (await revoking)["unconfirmed"] == []


async def test_revocation_lists_an_unreachable_server_as_unconfirmed(cluster: Cluster) -> None:
    await add(cluster)
    cluster.log.lose("ms2")
    loop = asyncio.get_running_loop()
    start = loop.time()
    revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)

    assert revoked["unconfirmed"] == ["ms2"]
    assert revoked["confirmed"] == ["ms1", "ms3"]
    assert loop.time() - start >= 2 * STALENESS_S
    again = await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    assert again["unconfirmed"] == ["ms2"]


async def test_a_revocation_is_reported_as_unconfirmed_while_the_replica_restarts(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add(cluster)
    propose = cluster.log.submit

    async def dying(command: bytes, deadline_s: float = 1.5) -> Proposal:
        proposal = await propose(command, deadline_s)
        monkeypatch.setattr(cluster.log, "status", starting)
        return proposal

    def starting() -> LogStatus:
        raise UnavailableError("this server's replica is being started")

    monkeypatch.setattr(cluster.log, "submit", dying)
    revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    assert (revoked["confirmed"], revoked["unconfirmed"]) == ([], ["ms1", "ms2", "ms3"])


async def test_a_revocation_is_unconfirmed_until_the_responder_applies_it(cluster: Cluster) -> None:
    await add(cluster)
    cluster.log.followers.discard("ms3")
    cluster.log.hear("ms3", 99, served=1)
    revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    assert revoked["unconfirmed"] == ["ms3"]

    cluster.log.hear("ms3", 99)
    cluster.answers = False  # no responder is attached, but a live one may still have a lease
    revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    assert revoked["unconfirmed"] == ["ms1"]


async def test_a_server_that_never_responded_has_not_confirmed_a_revocation(
    cluster: Cluster,
) -> None:
    await add(cluster)
    del cluster.log.others["ms3"]
    cluster.log.followers.discard("ms3")

    revoked = await cluster.api.revocations.revoke_peer("a1", ORIGIN)
    assert revoked["unconfirmed"] == ["ms3"]


async def test_status_lists_the_leader_a_follower_and_an_unreachable_server(
    cluster: Cluster,
) -> None:
    await add(cluster)
    cluster.log.hear("ms2", 1, fresh=False, agents=2)
    cluster.log.lose("ms3")

    status = cluster.api.status.show_status()
    assert (status["leader"], status["term"], status["cluster_id"]) == ("ms1", 3, (b"c" * 16).hex())
    assert (status["peers"], status["mappings"]) == (1, 0)
    assert [tuple(server.values()) for server in status["servers"]] == [
        ("ms1", "leader", 2, True, 4, __version__, None),
        ("ms2", "follower", 1, False, 2, __version__, None),
        ("ms3", "unreachable", None, None, None, None, None),
    ]


async def test_status_during_an_election_shows_candidates_and_no_leader(cluster: Cluster) -> None:
    cluster.log.candidate = True
    cluster.log.leader = None
    cluster.fresh = False
    cluster.agents = None

    status = cluster.api.status.show_status()
    assert status["leader"] is None
    own = status["servers"][0]
    assert tuple(own.values()) == ("ms1", "candidate", 1, False, None, __version__, None)
    assert status["servers"][1]["state"] == "follower"

    note = ServerNote(1, False, None, candidate=True)
    cluster.log.others["ms2"] = replace(cluster.log.others["ms2"], note=note.encode())
    assert cluster.api.status.show_status()["servers"][1]["state"] == "candidate"


def test_status_before_the_bootstrap_has_no_cluster_id_and_only_this_server(tmp_path: Path) -> None:
    machine = Machine()
    log = ClusterLog(machine)
    api = AdminApi(
        config("ms1", STALENESS_S), machine, log, log, lambda: ServerNote(0, False, None)
    )

    status = api.status.show_status()
    assert status["cluster_id"] is None
    assert [server["name"] for server in status["servers"]] == ["ms1"]


async def test_enrolment_before_the_bootstrap_fails_as_unavailable(tmp_path: Path) -> None:
    machine = Machine()
    log = ClusterLog(machine)
    api = AdminApi(
        config("ms1", STALENESS_S), machine, log, log, lambda: ServerNote(0, False, None)
    )

    with pytest.raises(UnavailableError, match="has not received"):
        await api.peers.add_peer(A1, ORIGIN)


async def test_resolve_returns_the_longest_prefix_match_within_the_tenant(cluster: Cluster) -> None:
    await add(cluster, like_a1(prefixes=(ipaddress.ip_network("10.66.0.0/16"),)))
    await cluster.apply(state_machine.register(1, 1, "10.66.0.0/16", "10.66.5.0/24"))
    await cluster.set_tenant(1)
    resolve = cluster.api.mappings.resolve

    inner = await resolve(ipaddress.ip_network("10.66.5.9"))
    assert (inner["found"], inner["prefix"], inner["peer"]) == (True, "10.66.5.0/24", "a1")
    assert (await resolve(ipaddress.ip_network("10.66.6.9")))["prefix"] == "10.66.0.0/16"
    assert (await resolve(ipaddress.ip_network("10.66.5.0/24")))["prefix"] == "10.66.5.0/24"
    assert (await resolve(ipaddress.ip_network("10.66.4.0/23")))["prefix"] == "10.66.0.0/16"
    for tenant, eid in ((1, "10.66.5.9"), (0, "10.67.0.1"), (0, "fd66::1")):
        missing = await resolve(ipaddress.ip_network(eid), tenant)
        assert (missing["found"], missing["key"], missing["endpoints"]) == (False, None, [])


async def test_resolving_without_a_quorum_is_not_authoritative(cluster: Cluster) -> None:
    eid = ipaddress.ip_network("10.66.1.1")
    assert (await cluster.api.mappings.resolve(eid))["authoritative"]

    cluster.log.quorum = False
    assert not (await cluster.api.mappings.resolve(eid))["authoritative"]


def test_server_status_notes_round_trip_and_malformed_ones_are_ignored() -> None:
    for note in (
        ServerNote(0, False, None),
        ServerNote(1 << 60, True, 100_000, candidate=True, served=1 << 59, release="1.2.3"),
    ):
        assert ServerNote.decode(note.encode()) == note
        assert len(note.encode()) < 64
    for data in (
        b"",
        b"\xc1",
        b"\x93\x01\x02",
        b"\x94\x02\x01\xc3\xc0",
        b"\x90",
        b"\x01",
        b"\xff" * 9,
    ):
        assert ServerNote.decode(data) is None


async def test_during_a_restore_mappings_are_unavailable_but_revocations_are_listed(
    cluster: Cluster,
) -> None:
    """Peers are restored last, and an interrupted restore may stay incomplete for a long time."""
    await cluster.apply(
        RestoreBegin(b"d" * 32, state_machine.prefix(str(state_machine.CONTROL)), ORIGIN)
    )
    own = state_machine.prefix("10.66.1.1/32")
    mapping = Mapping(
        DEFAULT_TENANT, own, PeerNumber(1), state_machine.key(9), (state_machine.locator(),), 60, 1
    )
    (data,) = pack(
        [mapping, Revocation(1, PeerNumber(1), DEFAULT_TENANT, (own,), b"", name="a1")], 1 << 20
    )
    await cluster.apply(RestoreRows(b"d" * 32, 1, data))
    api = cluster.api
    address = ipaddress.ip_address("10.66.1.1")
    with pytest.raises(UnavailableError, match="being restored"):
        await api.mappings.list_mappings()
    with pytest.raises(UnavailableError, match="being restored"):
        await api.mappings.resolve(ipaddress.ip_network(address))
    with pytest.raises(UnavailableError, match="being restored"):
        api.mappings.show_mapping(0, address, 32)
    assert [row["peer"] for row in api.revocations.list_revocations()["revocations"]] == ["a1"]
