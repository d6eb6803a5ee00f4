"""ID tokens at the API, from a provider that signs whatever a test asks for."""

import asyncio
import base64
import tomllib
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml
from aiohttp import ClientPayloadError
from aiohttp.test_utils import RawTestServer
from jwt.algorithms import ECAlgorithm
from msgspec.structs import replace

from support.builders import state_machine, tls
from support.builders.admin_cluster import wgmap
from support.builders.oidc import guide_block, guide_section
from support.builders.state_machine import ORIGIN
from support.builders.tls_api import Opened, opening, section
from support.fakes.issuer import KEYS, Issuer, from_now
from support.ports import free_port
from support.processes.supervisor import Server
from support.waiting import eventually
from wgmap.cli.api_client import Client, url_targets
from wgmap.errors import WgmapError
from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import Rate
from wgmap_cluster.admin.http import auth
from wgmap_cluster.admin.oidc import discovery, id_tokens, provider
from wgmap_cluster.config import OidcRole
from wgmap_cluster.listeners import acceptor
from wgmap_cluster.state.commands import DeleteTenant, PersonId, RefusedError, SuspendTenant
from wgmap_cluster.state.rules import decide
from wgmap_cluster.supervisor.supervisor import reload

ACME = TenantId(7)
NEVER = 1e-6  # a rate at which no bucket refills during a test


def unsigned(token: str, header: str) -> str:
    encoded = base64.urlsafe_b64encode(header.encode()).decode().rstrip("=")
    return f"{encoded}.{token.split('.')[1]}."


@pytest.fixture
def issuer() -> Issuer:
    return Issuer()


@pytest.fixture
async def opened(
    issuer: Issuer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Opened]:
    """A server that has the first key, and may fetch keys once more."""
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=NEVER, burst=40))
    monkeypatch.setattr(provider, "FETCHES", Rate(per_s=NEVER, burst=2))
    monkeypatch.setattr(provider, "FETCH_TIMEOUT_S", 60)
    monkeypatch.setattr(acceptor, "SWEEP_S", 0.05)
    (tmp_path / "provider").mkdir()
    files = tls.make(tmp_path / "provider")
    server = RawTestServer(issuer.answer)
    await server.start_server(ssl=section(files, 1).tls())
    issuer.url = f"https://127.0.0.1:{server.port}"
    async with server, opening(tmp_path, guide_section(issuer.url, files.certificate)) as made:
        await made.cluster.set_tenant(ACME, name="acme")

        async def allows_provider() -> bool:
            async with made.session("") as session, session.get("/") as page:
                return page.headers["Content-Security-Policy"].endswith(f"'self' {issuer.url}")

        await eventually(allows_provider, "the first fetch")
        yield made


async def status_of(opened: Opened, token: str) -> int:
    return (await opened.ask("GET", "/v1/whoami", token))[0]


async def test_the_first_matching_role_entry_sets_role_and_tenant(
    opened: Opened, issuer: Issuer
) -> None:
    for token, role, tenant in (
        (issuer.token(groups=["acme-support", "network-admins"]), "admin", None),
        (issuer.token(groups="acme-support"), "operate", "acme"),
        (issuer.token(groups=None, email="auditor@example.net"), "read", None),
    ):
        _, rights = await opened.ask("GET", "/v1/whoami", token)
        assert (rights["role"], rights["tenant"]) == (role, tenant)
        status, _ = await opened.ask("GET", "/v1/tokens", token)
        assert status == (200 if role == "admin" else 403)


async def test_each_invalid_token_gets_401_with_its_reason(opened: Opened, issuer: Issuer) -> None:
    good = issuer.token()
    for token, reason in (
        (issuer.token(iss=issuer.url[:-1]), "another issuer"),
        (issuer.token(aud="wiki"), "another audience"),
        (issuer.token(aud=["wiki", "wgmap"]), "another client"),
        (issuer.token(azp="wiki"), "another client"),
        (unsigned(good, '{"alg":"none","kid":"first"}'), "algorithm"),
        (unsigned(good, '{"alg":"HS256","kid":"first"}'), "algorithm"),
        (unsigned(good, '{"alg":[]}'), "algorithm"),
        (unsigned(good, '{"alg":"RS256","kid":"first"}'), "wrong signature"),
        (unsigned(good, '{"alg":"ES256"}'), "wrong signature"),
        (unsigned(good, '{"alg":"ES256","kid":[]}'), "malformed"),
        (unsigned(good, "[" * 5000), "malformed"),
        ("ä.ö.ü", "malformed"),
        (issuer.token("second"), "unknown key"),
        (issuer.token("second", {"kid": "first"}), "wrong signature"),
        (issuer.token(header={"typ": "at+jwt"}), "another type"),
        (issuer.token(exp=from_now(-1)), "expired; sign in again"),
        (issuer.token(iat=from_now(-90_000)), "expired"),
        (issuer.token(exp=None), "lacks the claim exp"),
        (issuer.token(exp=float("inf")), "malformed"),
        (issuer.token(nbf=from_now(3600)), "not valid yet"),
        (issuer.token(email_verified="false"), "no verified email"),
        (issuer.token(email_verified=None), "no verified email"),
        (issuer.token(email="ada\x1b[2J"), "printable"),
        (issuer.token(email="ä" * 65), "128 bytes"),
        (issuer.token(groups="former-network-admins"), "no role"),
        (issuer.token(groups={"network-admins": False}), "no role"),
        (issuer.token(groups=[]), "no role here; ask an operator for one"),
        (issuer.token(groups=None), "no role here, and the ID token lacks the claim groups;"),
        (issuer.token(groups=None, _claim_names=7), "lacks the claim groups;"),
        (issuer.token(email=None), "lacks the claim email; see admin.oidc.name_claim"),
    ):
        status, problem = await opened.ask("GET", "/v1/whoami", token)
        assert status == 401, reason
        assert reason in problem["detail"]


@pytest.mark.parametrize("group", ["network-admins", "acme-support"])
async def test_a_token_of_16_kb_is_accepted_with_a_long_body(
    opened: Opened, issuer: Issuer, group: str
) -> None:
    spare_bytes = 16 * 1024 - len(issuer.token(groups=[group, ""]))
    token = issuer.token(groups=[group, "x" * (spare_bytes * 3 // 4)])
    assert 16 * 1024 - 2 <= len(token) <= 16 * 1024
    async with opened.session(token) as session:
        for _ in range(3):  # Together they exceed what a connection may send ahead.
            async with session.post("/v1/invitations", data=b"{}".ljust(60_000)) as response:
                assert response.status == 200, await response.text()


async def test_a_groups_overage_gets_401_and_matches_no_later_role_entry(
    opened: Opened, issuer: Issuer
) -> None:
    token = issuer.token(groups=None, _claim_names={"groups": "src1"}, email="auditor@example.net")
    status, problem = await opened.ask("GET", "/v1/whoami", token)
    assert status == 401
    assert "lacks the claim groups" in problem["detail"]
    assert "groups overage" in problem["detail"]


@pytest.mark.slow
async def test_a_flood_of_unknown_key_ids_causes_one_jwks_fetch_and_locks_nobody_out(
    opened: Opened, issuer: Issuer
) -> None:
    flood = (issuer.token(header={"kid": str(number)}) for number in range(50))
    statuses = await asyncio.gather(*(status_of(opened, token) for token in flood))
    assert sorted(statuses) == [401] * 40 + [429] * 10
    assert issuer.fetches == 2
    assert await status_of(opened, issuer.token()) == 200


async def test_only_one_forged_token_is_verified_per_connection(
    opened: Opened, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = Mock(wraps=id_tokens.verify)
    monkeypatch.setattr(id_tokens, "verify", verify)
    forged = issuer.token("second", {"kid": "first"})
    reader, writer = await asyncio.open_connection("127.0.0.1", opened.port, ssl=opened.trusting)
    writer.write(
        20
        * f"GET /v1/whoami HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {forged}\r\n\r\n".encode()
    )
    await reader.read()
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    assert verify.call_count == 1


async def test_a_key_rotation_at_the_provider_takes_effect_at_once(
    opened: Opened, issuer: Issuer
) -> None:
    issuer.key = "second"
    assert await status_of(opened, issuer.token("second")) == 200
    assert await status_of(opened, issuer.token("first")) == 401


async def test_api_tokens_and_the_unix_socket_work_while_the_provider_is_down(
    opened: Opened, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer.is_down = True
    assert await status_of(opened, issuer.token("second")) == 503
    assert await status_of(opened, issuer.token()) == 200
    monkeypatch.setattr(provider, "MAX_KEY_AGE_S", 0)
    assert await status_of(opened, issuer.token()) == 503
    assert await status_of(opened, opened.tokens["read"]) == 200
    await wgmap(opened.cluster, "invite")
    assert len(opened.cluster.machine.state.invitations) == 1


async def test_an_event_stream_ends_when_its_id_token_expires(
    opened: Opened, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        opened.session(issuer.token()) as session,
        session.get("/v1/events?follow=1") as stream,
    ):
        assert stream.status == 200
        monkeypatch.setattr(opened.cluster.api.time, "unix_time", lambda: from_now(601))
        with pytest.raises(ClientPayloadError):
            await asyncio.wait_for(stream.read(), 60)


async def test_a_user_is_refused_once_the_tenant_is_suspended_or_deleted(
    opened: Opened, issuer: Issuer
) -> None:
    cluster = opened.cluster
    token = issuer.token(groups=["acme-support"], email="auditor@example.net")
    person = PersonId("ada", ACME, cluster.machine.state.tenants[ACME].first_audit)
    enrolment = state_machine.enrol("a1", 1, "10.66.1.1/32", tenant=ACME)
    in_flight = replace(enrolment, origin=replace(ORIGIN, person=person))
    assert decide(cluster.machine.state, in_flight).rows

    await cluster.apply(SuspendTenant(ACME, suspended=True, origin=ORIGIN))
    status, problem = await opened.ask("POST", "/v1/invitations", token, json={})
    assert status == 403
    assert "suspended" in problem["detail"]

    await cluster.apply(DeleteTenant(ACME, ORIGIN))
    await cluster.set_tenant(ACME, name="successor")
    assert await status_of(opened, token) == 401  # The later entry for this email does not count.
    with pytest.raises(RefusedError, match="revoked"):
        decide(cluster.machine.state, in_flight)


async def test_a_role_entry_grants_no_access_to_a_tenant_recreated_with_the_same_name(
    opened: Opened, issuer: Issuer
) -> None:
    token = issuer.token(groups=["acme-support"])
    assert await status_of(opened, token) == 200
    for command in ("tenant delete acme --yes", "tenant add acme"):
        assert (await wgmap(opened.cluster, *command.split())).code == 0
    status, problem = await opened.ask("GET", "/v1/whoami", token)
    assert status == 401
    assert "instance ID 7, which does not exist" in problem["detail"]


@pytest.mark.parametrize("half", [{"tenant": "acme"}, {"instance_id": ACME}])
def test_a_role_entry_needs_both_tenant_name_and_instance_id(half: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="go together"):
        OidcRole.model_validate({"value": "acme-support", "role": "read"} | half)


async def test_invitations_outlive_the_id_token_and_can_be_withdrawn_per_user(
    opened: Opened, issuer: Issuer
) -> None:
    ada = issuer.token()
    bob = issuer.token(email="bob@example.net", groups=["acme-support"])
    for name, token, tenant in (
        ("a", ada, "acme"),
        ("b", ada, "default"),
        ("c", ada, "default"),
        ("d", bob, "acme"),
    ):
        body = {"name": name, "tenant": tenant, "valid_s": 86_400}
        await opened.ask("POST", "/v1/invitations", token, json=body)
    state = opened.cluster.machine.state
    assert min(row.deadline for row in state.invitations.values()) > from_now(80_000)
    assert state.audit[state.cluster.last_audit].operator == "person bob@example.net"

    for token, names in ((bob, ["a"]), (ada, ["b", "c"]), (ada, [])):
        _, views = await opened.ask("DELETE", "/v1/invitations?person=Ada@example.net", token)
        assert [view["name"] for view in views] == names
    _, views = await opened.ask("GET", "/v1/invitations", ada)
    assert [view["person"] for view in views if view["state"] == "open"] == ["bob@example.net"]


@pytest.mark.slow
@pytest.mark.usefixtures("opened")
async def test_a_real_server_enables_oidc_at_a_config_reload(
    issuer: Issuer, tmp_path: Path
) -> None:
    folder = tmp_path / "s"
    folder.mkdir()
    files = tls.make(folder)
    port = free_port()
    client = Client(
        url_targets([f"https://127.0.0.1:{port}"], files.certificate), token=issuer.token()
    )
    local = f'"{issuer.url}"\nca = "{tmp_path}/provider/tls.crt"'
    added = guide_block("toml").replace('"https://id.example.net"', local)
    with closing(
        Server(folder, replica="wgmap_cluster.replica", sections=files.admin_section(port))
    ) as server:
        server.ready()
        with pytest.raises(WgmapError, match="needs a valid bearer token"):
            client.get("/v1/whoami")
        server.config.write_text(f"{server.config.read_text()}\n{added}")
        await asyncio.to_thread(reload, server.config)

        async def rights() -> Any:
            with suppress(WgmapError):
                return await asyncio.to_thread(client.get, "/v1/whoami")

        assert (await eventually(rights, "the sign-in"))["name"] == "person ada@example.net"


@pytest.mark.parametrize(
    "change",
    [
        {"issuer": "https://b"},
        {"jwks_uri": "http://a"},
        {"token_endpoint": "https://a;script-src"},
        {"authorization_endpoint": "javascript:1"},
    ],
)
def test_an_unsafe_discovery_document_is_refused(change: dict[str, object]) -> None:
    good: dict[str, object] = dict.fromkeys(("issuer", *discovery.Endpoints._fields), "https://a")
    discovery.parse(good, "https://a")
    with pytest.raises(ValueError, match=next(iter(change))):
        discovery.parse(good | change, "https://a")


def test_jwks_keys_that_are_not_public_signing_keys_are_ignored() -> None:
    good = ECAlgorithm.to_jwk(KEYS["first"].public_key(), as_dict=True)
    unusable = [{"kty": "oct", "k": "AAAA"}, good | {"use": "enc"}, good | {"alg": "none"}, {}]
    assert id_tokens.parse_keys({"keys": unusable}) == {}


def test_the_guides_ansible_variable_matches_its_toml_section() -> None:
    variable = yaml.safe_load(guide_block("yaml"))["map_server_oidc"]
    assert {"admin": {"oidc": variable}} == tomllib.loads(guide_block("toml"))
