"""The admin process validates each command before proposing it, and the log checks it again."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from support.builders.groups import add, device, group
from support.builders.state_machine import ORIGIN, enrol, key, set_tenant
from support.builders.tls_api import Opened, issue, opening
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.api.executor import Executor
from wgmap_cluster.admin.api.fields import format_key
from wgmap_cluster.state.commands import (
    Command,
    CreateToken,
    DeletePeer,
    Done,
    Invite,
    Join,
    Reason,
    Refused,
    RevokeToken,
    decode,
    encode,
)
from wgmap_cluster.state.rows import Role

TENANT = TenantId(1)


@pytest.fixture
async def opened(tmp_path: Path) -> AsyncIterator[Opened]:
    async with opening(tmp_path) as made:
        await made.cluster.apply(set_tenant(TENANT))
        made.tokens["tenant"] = await issue(made.cluster, "tenant", Role.OPERATE, TENANT)
        yield made


async def post(opened: Opened, path: str, **body: object) -> tuple[int, Any]:
    return await opened.ask("POST", path, opened.tokens["tenant"], json=body)


def commit_elsewhere(opened: Opened, command: Command) -> Done | Refused:
    """Apply the command of another server, ahead of those that wait here."""
    return opened.cluster.log.decide_now(encode(command))


async def test_a_refused_request_does_not_enter_the_log(opened: Opened) -> None:
    await opened.cluster.apply(add(group("gw", "10.66.0.0/30", tenant=TENANT)))
    assert (await post(opened, "/v1/devices", name="a", key=format_key(key(1))))[0] == 201
    before = opened.cluster.log.index
    _, problem = await post(opened, "/v1/devices", name="b", key=format_key(key(2)))
    assert "no address of group gw is free" in problem["detail"]
    assert opened.cluster.log.index == before


async def test_a_request_that_changes_nothing_does_not_enter_the_log(opened: Opened) -> None:
    peers = [{"name": "a", "control_key": format_key(key(1)), "prefixes": ["10.66.0.1"]}]
    before = opened.cluster.log.index
    answers = [await post(opened, "/v1/imports", peers=peers) for _ in range(2)]
    assert [answer["enrolled"] for _, answer in answers] == [1, 0]
    assert opened.cluster.log.index == before + 1


async def test_a_lagging_server_catches_up_before_it_validates_a_command(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = opened.cluster
    await cluster.apply(enrol("a", 1))

    async def catch_up(_deadline_s: float) -> int:
        commit_elsewhere(opened, DeletePeer("a", DEFAULT_TENANT, ORIGIN))
        return cluster.log.index

    monkeypatch.setattr(cluster.log, "read_barrier", catch_up)
    assert await Executor("ms1", cluster.machine, cluster.log).execute(enrol("a", 1)) == Done(1)


@pytest.mark.parametrize(("taken", "entries"), [((), 3), ((3, 5), 6)])
async def test_concurrent_requests_are_allocated_distinct_addresses(
    opened: Opened, taken: tuple[int, ...], entries: int
) -> None:
    """Only in a fragmented pool does the loser of a race need another search and entry."""
    cluster = opened.cluster
    await cluster.apply(add(group("gw", "10.66.0.0/24")))
    await cluster.apply(enrol("host", 9, *(f"10.66.0.{host}/32" for host in taken)))
    before = cluster.log.index
    execute = Executor("ms1", cluster.machine, cluster.log).execute
    await asyncio.gather(*(execute(add(device(f"d{number}", number))) for number in (1, 2, 3)))
    peers = cluster.machine.state.peers.values()
    assert len({peer.spec.prefixes for peer in peers if peer.spec.is_device}) == 3
    assert cluster.log.index - before == entries


async def test_a_command_in_flight_is_forbidden_once_its_token_is_revoked(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    await post(opened, "/v1/invitations")  # The first one also makes the cluster's key.
    propose = opened.cluster.log.submit

    async def overtaken(command: bytes, deadline_s: float) -> Any:
        commit_elsewhere(opened, RevokeToken("tenant", ORIGIN))
        return await propose(command, deadline_s)

    monkeypatch.setattr(opened.cluster.log, "submit", overtaken)
    assert (await post(opened, "/v1/invitations"))[0] == 403
    assert len(opened.cluster.machine.state.invitations) == 1


@pytest.mark.parametrize("keep", [False, True])
async def test_revoking_a_token_withdraws_its_invitations_unless_kept(
    opened: Opened, keep: bool
) -> None:
    _, invited = await post(opened, "/v1/invitations")
    await opened.cluster.api.tokens.revoke_token("tenant", ORIGIN, keep_invitations=keep)
    await issue(opened.cluster, "tenant", Role.OPERATE, TENANT)  # It has only the same name.
    result = commit_elsewhere(opened, Join(invited["id"], key(1), "web", ORIGIN))
    assert result == (Done(1) if keep else Refused(Reason.WITHDRAWN, "its token was revoked"))


async def test_an_invitation_expires_with_its_token(opened: Opened) -> None:
    deadline = opened.cluster.api.time.deadline(3600)
    opened.tokens["tenant"], token = tokens.make("brief", Role.OPERATE, TENANT, deadline)
    assert token.expires_at is not None
    await opened.cluster.apply(CreateToken(token, ORIGIN))
    _, invited = await post(opened, "/v1/invitations", valid_s=366 * 86400, uses=2)
    assert invited["valid_s"] <= 3601  # Both times are rounded.
    in_time = Join(invited["id"], key(1), "web", ORIGIN, token.expires_at - 60)
    assert commit_elsewhere(opened, in_time) == Done(1)
    late = Join(invited["id"], key(2), "web", ORIGIN, token.expires_at)
    assert commit_elsewhere(opened, late) == Refused(Reason.EXPIRED)


async def test_a_proposer_cannot_make_an_invitation_outlive_its_token(opened: Opened) -> None:
    """The API shortens the validity, but the state machine does not rely on that."""
    deadline = opened.cluster.api.time.deadline(3600)
    opened.tokens["tenant"], token = tokens.make("brief", Role.OPERATE, TENANT, deadline)
    assert token.expires_at is not None
    await opened.cluster.apply(CreateToken(token, ORIGIN))
    await post(opened, "/v1/invitations")
    proposed = decode(opened.cluster.log.commands[-1])
    assert isinstance(proposed, Invite)
    lasting = replace(proposed, id="lasting", keys=(key(9),), valid_s=366 * 86400)
    assert isinstance(commit_elsewhere(opened, lasting), Done)
    late = Join(lasting.id, key(1), "web", ORIGIN, token.expires_at)
    assert commit_elsewhere(opened, late) == Refused(Reason.EXPIRED)
