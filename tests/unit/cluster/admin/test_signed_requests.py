"""The API of a signed tenant: its refusals, its views, and its backups."""

from base64 import b64encode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector
from msgspec.structs import replace

from support.builders.admin_cluster import serving, wgmap
from support.builders.state_machine import enrol, key, register, set_peer
from support.builders.tls_api import Opened, opening
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.protocol import trust
from wgmap_cluster.peer_config.agent_config import assignment

ADDRESS = "10.66.0.1/32"
LARGEST = b"c" * trust.MAX_BYTES
PROOF = LARGEST.rjust(trust.MAX_PROOF_BYTES)
KEY = b64encode(key(70)).decode()
NEW = {"certificate": b64encode(b"new").decode()}
BY_HAND = {"name": "b", "control_key": KEY, "prefixes": ["10.66.0.9/32"]}
REFUSALS: list[tuple[str, dict[str, Any], str]] = [
    ("POST invitations", {"name": "b"}, "needs a certificate"),
    ("POST invitations", {"name": "a1", "replace": True}, "needs a certificate"),
    ("POST invitations", {"name": "b{n}", "uses": 2, **NEW}, "its own invitation"),
    ("POST invitations", {"name": "{host}", **NEW}, "its own invitation"),
    ("POST invitations", {"name": "b", **NEW}, "cannot choose addresses"),
    ("POST peers", BY_HAND | NEW, "no enrolment by hand"),
    ("POST imports", {"peers": [BY_HAND]}, "no enrolment by hand"),
    ("POST groups", {"name": "b", "prefixes": ["10.66.7.0/24"]}, "use wgmap group add"),
    ("POST devices", {"name": "b", "key": KEY}, "use wgmap device add"),
    ("PATCH peers/a1", {"name": "b"}, "new name"),
    ("PATCH peers/a1", {"routes": ["10.66.7.0/24"]}, "new prefixes"),
    ("PATCH peers/a1", {"group": "gw"}, "new group"),
    ("PATCH peers/a1", {"control_key": KEY}, "new key"),
    ("PATCH peers/phone", {"device_key": KEY}, "new key"),
    ("PATCH groups/gw", {"gateway_key": KEY}, "new key"),
    ("PATCH peers/a1", {"routes": ["10.66.8.0/21"], **NEW}, "overlaps a prefix of gw"),
    ("PATCH peers/a1", {"move_to": "t1", **NEW}, "no peer can move"),
    ("PATCH peers/other", {"move_to": "default"}, "no peer can move"),
]


async def ask(api: Opened, request: str, body: dict[str, Any]) -> tuple[int, Any]:
    method, path = request.split()
    return await api.ask(method, f"/v1/{path}", api.tokens["admin"], json=body)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Opened]:
    """The default tenant is signed, but its host "old" has no certificate yet."""
    async with opening(tmp_path) as opened:
        cluster = opened.cluster
        await cluster.set_tenant(1)
        await cluster.apply(enrol("a1", 1, ADDRESS))
        await cluster.apply(enrol("old", 2, "10.66.0.2/32"))
        await cluster.apply(enrol("other", 3, "10.66.0.3/32", tenant=1))
        await cluster.apply(set_peer(cluster.machine, "a1", certificate=LARGEST))
        await cluster.apply(replace(register(1, 1, ADDRESS), proof=PROOF))
        yield opened


async def test_requests_that_a_signed_tenant_forbids_get_409_with_the_reason(api: Opened) -> None:
    gateway = {"address": "192.0.2.99", "gateway_key": b64encode(key(71)).decode()}
    await ask(api, "POST groups", {"name": "gw", "prefixes": ["10.66.9.0/24"], **gateway, **NEW})
    await ask(api, "POST devices", {"name": "phone", "key": b64encode(key(72)).decode(), **NEW})
    for request, body, reason in REFUSALS:
        status, answer = await ask(api, request, body)
        assert (status, reason in str(answer)) == (409, True), (request, answer)


async def test_a_first_certificate_needs_the_role_admin_on_the_socket_as_with_a_token(
    api: Opened,
) -> None:
    path = "/v1/peers/other"
    assert (await api.ask("PATCH", path, api.tokens["operate"], json=NEW))[0] == 403
    connector = UnixConnector(str(api.cluster.socket))
    async with ClientSession("http://localhost", connector=connector) as session:
        for role, status in (("operate", 403), ("admin", 200)):
            async with session.patch(path, json=NEW, headers={"Wgmap-Role": role}) as response:
                assert response.status == status


async def test_only_changes_to_certified_fields_need_a_new_certificate(api: Opened) -> None:
    changes: list[tuple[str, dict[str, Any]]] = [
        ("PATCH peers/a1", {"tags": ["web"], "exit": True, "name": "a1", "prefixes": [ADDRESS]}),
        ("POST peers/a1/suspend", {}),
        ("POST peers/a1/resume", {}),
        ("PATCH peers/other", {"name": "unsigned"}),
        ("PATCH peers/a1", {"name": "b", **NEW}),
    ]
    assert {(await ask(api, *change))[0] for change in changes} == {200}
    state = api.cluster.machine.state
    assert assignment(state.peers[PeerNumber(1)], state).certificate == b"new"
    for invalid in ("", "?", 7, b64encode(LARGEST + b"x").decode()):
        assert (await ask(api, "PATCH peers/b", {"certificate": invalid}))[0] == 400


async def test_the_commands_show_why_a_peer_is_rejected(api: Opened) -> None:
    async def output(command: str) -> str:
        ended = await wgmap(api.cluster, *command.split())
        assert not ended.code, ended
        return " ".join((ended.out + ended.err).split())

    assert "signed: yes" in await output("peer show a1")
    assert "reject" not in await output("peer show a1")
    assert "has no certificate" in await output("peer show old")
    assert "signed: yes unsigned peers: 1" in await output("tenant show default")
    assert "reject 1 of its peers" in await output("status")
    assert "wgmap trust renew" in await output("tenant set default --domain acme.example")
    assert "signed" not in await output("peer show other") + await output("tenant show t1")
    await ask(api, "PATCH peers/a1", NEW)
    assert "outdated certificate" in await output("peer show a1")
    await api.cluster.apply(register(1, 2, ADDRESS))
    assert "no proof" in await output("peer show a1")


async def test_a_restored_tenant_has_its_certificates_and_proofs(
    api: Opened, tmp_path: Path
) -> None:
    file = str(tmp_path / "backup")
    taken = await wgmap(api.cluster, "backup", file)
    assert not taken.code, taken
    async with serving(tmp_path / "new.sock") as new:
        restored = await wgmap(new, "restore", file)
        assert not restored.code, restored
        state = new.machine.state
        assert (state.peers[PeerNumber(1)].spec.certificate, state.proof(PeerNumber(1))) == (
            LARGEST,
            PROOF,
        )
        assert state.unsigned_count(DEFAULT_TENANT) == 1
