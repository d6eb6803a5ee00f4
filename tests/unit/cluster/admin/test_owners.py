"""Owners at the API over TLS, and what a hostile owner or tenant tries there."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import pytest
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace
from pydantic import ValidationError

from support.builders import tls
from support.builders.admin_cluster import json_of, serving, wgmap
from support.builders.oidc import guide_section, users_section
from support.builders.tls_api import Opened, issue, opening, section
from support.fakes.issuer import Issuer, from_now
from wgmap.limits.token_bucket import Rate
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.api import owners
from wgmap_cluster.admin.http import auth, connections
from wgmap_cluster.admin.oidc import provider
from wgmap_cluster.config import AdminSection
from wgmap_cluster.state import audit
from wgmap_cluster.state.rows import Role

HOME = {"address": "203.0.113.7"}
DEVICES = "/v1/my/devices"


def new_key() -> str:
    return str(PrivateKey.generate().public)


@dataclass
class Site:
    opened: Opened
    issuer: Issuer

    def token(self, age_s: int = 60, **changes: Any) -> str:
        claims = {"aud": "wgmap-users", "email": "Ada@acme.example", "acr": "mfa"}
        claims |= {"organization": ["acme-org"], "auth_time": from_now(-age_s)}
        return self.issuer.token(**claims | changes)

    async def post(self, action: str, token: str, body: Any = HOME, name: str = "laptop") -> Any:
        return await self.opened.ask("POST", f"{DEVICES}/{name}/{action}", token, json=body)

    async def run(self, line: str) -> Any:
        return await json_of(self.opened.cluster, *line.split())

    async def unlocked_for_s(self) -> float | None:
        until = (await self.run("peer show laptop --tenant acme"))["unlocked_until"]
        return until and datetime.fromisoformat(until).timestamp() - from_now(0)


@pytest.fixture
async def site(tmp_path, monkeypatch) -> AsyncIterator[Site]:
    """Two tenants, each with a laptop of the same owner's name. Staff use the same provider."""
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=1, burst=1000))
    monkeypatch.setattr(provider, "FETCH_TIMEOUT_S", 60)
    monkeypatch.setattr(owners, "CHANGES", Rate(per_s=1e-6, burst=5))
    (tmp_path / "provider").mkdir()
    files = tls.make(tmp_path / "provider")
    issuer = Issuer()
    server = RawTestServer(issuer.answer)
    await server.start_server(ssl=section(files, 1).tls())
    issuer.url = f"https://127.0.0.1:{server.port}"
    sections = (make(issuer.url, files.certificate) for make in (guide_section, users_section))
    async with server, opening(tmp_path, *sections) as opened:
        site = Site(opened, issuer)
        for tenant in ("acme", "evil"):
            await site.run(f"tenant add {tenant} --users {tenant}-org --overlay 10.66.0.0/16")
            options = f"--prefix 10.66.128.0/24 --address 192.0.2.9 --gateway-key {new_key()}"
            await site.run(f"group add vpn --tenant {tenant} {options}")
            await site.run(
                f"device add laptop --tenant {tenant} --owner ADA@acme.example --mtu 1400"
            )
        await site.run("device add other --tenant acme --owner bob@acme.example")
        state = opened.cluster.machine.state
        for peer in list(state.peers.values()):  # as if they were added long ago
            state.put(replace(peer, earliest_sign_in=0))
        yield site


async def test_an_unlock_counts_from_the_sign_in_and_is_audited_with_its_factor(site) -> None:
    status, view = await site.post("unlock", site.token(age_s=3600))
    assert (status, view["state"]) == (200, "unlocked")
    assert await site.unlocked_for_s() == pytest.approx(11 * 3600, abs=60)
    await site.run("device unlock laptop --tenant acme --for 4h --address 198.51.100.1")
    assert await site.unlocked_for_s() == pytest.approx(4 * 3600, abs=60)
    by_owner, by_help_desk = (await site.run("audit --tenant acme"))[-2:]
    assert by_owner["operator"] == "owner Ada@acme.example"
    assert "from 203.0.113.7, with MFA" in by_owner["detail"]
    assert by_help_desk["detail"].endswith("from 198.51.100.1, without MFA")


@pytest.mark.parametrize(
    ("changes", "status", "cause"),
    [
        ({"acr": "1"}, 401, "no second factor"),
        ({"acr": None, "amr": ["mfa"]}, 401, "no second factor"),
        ({"auth_time": None}, 401, "auth_time"),
        ({"age_s": -3600}, 401, "auth_time"),
        ({"age_s": 12 * 3600 + 5}, 403, "sign in again"),
        ({"email_verified": False}, 401, "no verified email"),
        ({"email": "bob@acme.example"}, 404, "no device"),
        ({"organization": None}, 401, "no organization"),
        ({"organization": ["acme", ""]}, 401, "no organization"),
        ({"organization": {"acme-org": {}, "evil-org": {}}}, 401, "several"),
        ({"aud": "wgmap"}, 401, "another audience"),
    ],
)
async def test_a_sign_in_that_lacks_something_unlocks_nothing(site, changes, status, cause) -> None:
    for action, body in ("unlock", HOME), ("key", {"key": new_key()}):
        answered, problem = await site.post(action, site.token(**changes), body)
        assert (answered, cause in problem["detail"]) == (status, True), problem
    assert await site.unlocked_for_s() is None


async def test_an_owners_token_reaches_only_that_owners_devices(site) -> None:
    token = site.token(groups=["network-admins"])
    _, listed = await site.opened.ask("GET", DEVICES, token)
    assert [device["name"] for device in listed["devices"]] == ["laptop"]
    for action, body in ("unlock", HOME), ("lock", {}), ("key", {"key": new_key()}):
        assert (await site.post(action, token, body, "other"))[0] == 404
    for route in site.opened.cluster.api.routes():
        if not route.is_for_owners:
            path = route.path.replace("{", "").replace("}", "")
            assert (await site.opened.ask(route.method, path, token))[0] == 401, path
    for staff in site.issuer.token(), site.opened.tokens["admin"]:
        assert (await site.opened.ask("GET", DEVICES, staff))[0] in (401, 403)


async def test_a_tenant_that_asserts_another_customers_user_reaches_only_itself(site) -> None:
    assert (await site.post("unlock", site.token(organization="evil-org")))[0] == 200
    assert await site.unlocked_for_s() is None
    ended = await wgmap(site.opened.cluster, "tenant", "set", "evil", "--users", "acme-org")
    assert "tenant acme has the users acme-org" in ended.err
    evil = site.opened.cluster.machine.state.tenant_named("evil").number
    token = await issue(site.opened.cluster, "evil", Role.ADMIN, evil)
    ask = site.opened.ask
    assert (await ask("PATCH", "/v1/tenants/evil", token, json={"users": "x"}))[0] == 403
    assert (await ask("POST", "/v1/devices/laptop/unlock?tenant=acme", token, json=HOME))[0] == 404


async def test_no_tenant_or_token_makes_a_server_fetch_an_address(site) -> None:
    assert (await site.post("unlock", site.token()))[0] == 200
    elsewhere = Issuer()
    async with RawTestServer(elsewhere.answer) as server:
        url = f"http://127.0.0.1:{server.port}/jwks_uri"
        await site.run(f"tenant set evil --users {url}")
        header = {"jku": url, "x5u": url, "kid": url}
        assert (await site.post("unlock", site.token(header=header, iss=url)))[0] == 401
        assert (await site.post("unlock", site.token(organization=url)))[0] == 200
    assert elsewhere.fetches == 0


def test_owners_and_staff_cannot_share_a_client(tmp_path) -> None:
    staff = guide_section("https://id.example", tmp_path)
    users = users_section("https://id.example", tmp_path)
    with pytest.raises(ValidationError, match="a client of their own"):
        AdminSection(oidc=staff, users=users.model_copy(update={"client_id": staff.client_id}))


@pytest.mark.parametrize(
    "change",
    ["device lock laptop", "device rekey laptop --yes", "peer suspend laptop", "lock", "key"],
)
async def test_a_lock_or_a_new_key_ends_the_unlock_and_older_sign_ins(site, change) -> None:
    stolen = site.token(age_s=600)
    await site.post("unlock", stolen)
    if " " in change:
        await site.run(f"{change} --tenant acme")
        await site.run("peer resume laptop --tenant acme")
    else:
        body = {"key": new_key()} if change == "key" else {}
        assert (await site.post(change, site.token(), body))[0] == 200
    assert await site.unlocked_for_s() is None
    assert (await site.post("unlock", stolen))[0] == 403
    assert (await site.post("key", stolen, {"key": new_key()}))[0] == 403
    assert (await site.post("unlock", site.token(age_s=-5, iat=from_now(5))))[0] == 200


@pytest.mark.parametrize("change", ["device lock", "device rekey --yes", "peer revoke --yes"])
async def test_a_lost_phones_sign_in_takes_no_other_device_of_its_owner(site, change) -> None:
    await site.run("device add phone --tenant acme --owner ada@acme.example")
    stolen = site.token(age_s=5)
    assert (await site.post("key", stolen, {"key": new_key()}, "phone"))[0] == 403
    await site.run(f"{change} phone --tenant acme")
    await site.run("device unlock laptop --tenant acme --address 198.51.100.1")
    for action, body in ("unlock", HOME), ("lock", {}), ("key", {"key": new_key()}):
        assert (await site.post(action, stolen, body))[0] == 403


@pytest.mark.parametrize("action", ["lock", "key"])
async def test_an_earlier_sign_in_ends_a_later_one_and_goes_on_itself(site, action) -> None:
    desk, stolen = site.token(age_s=600), site.token(age_s=60)
    body = {"key": new_key()} if action == "key" else {}
    assert (await site.post(action, desk, body))[0] == 200
    assert (await site.post("unlock", stolen))[0] == 403
    assert (await site.post("unlock", desk))[0] == 200


async def test_the_lock_of_a_locked_device_ends_sign_ins_and_is_audited_and_limited(site) -> None:
    desk = site.token()
    await site.post("lock", desk, {})
    state = site.opened.cluster.machine.state
    laptop = state.peer("laptop", state.tenant_named("acme").number)
    state.put(replace(laptop, earliest_sign_in=laptop.earliest_sign_in - 30))  # Time has passed.
    phone = site.token(age_s=10)
    assert [(await site.post("lock", desk, {}))[0] for _ in range(5)] == [200] * 4 + [429]
    assert (await site.post("unlock", phone))[0] == 403
    assert [row["action"] for row in await site.run("audit --tenant acme")][-5:] == ["lock"] * 5


@pytest.mark.parametrize("action", ["lock", "key"])
async def test_a_change_of_one_device_revives_no_sign_in_at_another(site, action) -> None:
    await site.run("device add phone --tenant acme --owner ada@acme.example")
    old = site.token()
    assert (await site.post(action, old, {"key": new_key()} if action == "key" else {}))[0] == 200
    assert (await site.post("unlock", old, name="phone"))[0] == 403


async def test_an_ended_sign_in_uses_up_none_of_the_owners_changes(site) -> None:
    lost = site.token(age_s=600)
    await site.run("device lock laptop --tenant acme")
    assert {(await site.post("lock", lost, {}))[0] for _ in range(10)} == {403}
    assert (await site.post("unlock", site.token(age_s=-1)))[0] == 200


async def test_a_restore_undoes_no_end_date_no_owner_and_no_end_of_a_sign_in(site, tmp_path):
    for name in "tech", "plain":
        await site.run(f"device add {name} --tenant acme")
    await site.run("device add spare --tenant acme --owner ada@acme.example")
    await site.run(f"backup {tmp_path}/old")
    for change in "tech --until 1h", "plain --owner eve@acme.example", "spare --no-owner --yes":
        await site.run(f"peer set {change} --tenant acme")
    await site.run("device lock laptop --tenant acme")
    await site.run(f"backup {tmp_path}/newer")
    async with serving(tmp_path / "new.sock") as new:
        await json_of(new, "restore", f"{tmp_path}/old")
    state = new.machine.state
    suspended = {peer.name for peer in state.peers.values() if peer.suspended}
    assert suspended == {"tech", "plain", "spare"}
    assert not state.peer("laptop", state.tenant_named("acme").number).accepts_sign_in(from_now(-9))


async def test_a_colleagues_key_is_refused_without_his_devices_name(site) -> None:
    key = (await site.run("peer show other --tenant acme"))["device_key"]
    _, problem = await site.post("key", site.token(), {"key": key})
    assert problem["detail"] == "the key is taken"


async def test_owners_cannot_use_up_the_connections_of_their_help_desk(site, monkeypatch) -> None:
    monkeypatch.setattr(connections, "MAX_PER_TENANT", 1)
    acme = site.opened.cluster.machine.state.tenant_named("acme").number
    help_desk = await issue(site.opened.cluster, "desk", Role.OPERATE, acme)
    async with site.opened.session(site.token()) as ada, ada.get(DEVICES) as response:
        await response.read()
        assert (await site.opened.ask("GET", DEVICES, site.token(email="b@acme.example")))[0] == 429
        assert (await site.opened.ask("GET", "/v1/peers", help_desk))[0] == 200


async def test_a_new_file_has_the_stored_options_and_may_be_asked_for_twice(site) -> None:
    body = {"key": new_key()}
    first = await site.post("key", site.token(), body)
    assert first == await site.post("key", site.token(), body)
    assert first[1]["file_options"]["mtu"] == 1400
    assert (await site.run("peer show laptop --tenant acme"))["device_key"] == body["key"]


async def test_no_unlock_outlasts_an_end_date_or_passes_to_another_owner(site) -> None:
    await site.run("peer set laptop --tenant acme --until 1h")
    await site.post("unlock", site.token())
    assert await site.unlocked_for_s() == pytest.approx(3600, abs=60)
    await site.run("peer set laptop --tenant acme --owner bob@acme.example")
    assert await site.unlocked_for_s() is None
    ended = {"until": "2020-01-01T00:00Z"}
    await site.opened.ask("PATCH", "/v1/peers/other", site.opened.tokens["admin"], json=ended)
    assert (await site.post("unlock", site.token(email="bob@acme.example"), name="other"))[0] == 409


async def test_a_flood_of_unlocks_is_refused_and_erases_no_evidence(site, monkeypatch) -> None:
    async def unlock(number: int, **claims: Any) -> int:
        name = "other" if claims else "laptop"
        return (
            await site.post("unlock", site.token(**claims), {"address": f"192.0.2.{number}"}, name)
        )[0]

    monkeypatch.setattr(audit, "TENANT_ROWS", 4)
    monkeypatch.setattr(audit, "OWNER_ROWS_PER_DEVICE", 1)
    assert [await unlock(number) for number in range(1, 7)] == [200] * 5 + [429]
    assert await unlock(1, email="bob@acme.example") == 200
    assert await unlock(2, email="bob@acme.example") != 200
    assert (await site.post("lock", site.token(), {}))[0] == 200
    await site.run("device unlock other --tenant acme --address 192.0.2.3")
    actions = [row["action"] for row in await site.run("audit --tenant acme")]
    assert actions[-8:] == ["unlock"] * 6 + ["lock", "unlock"]


async def test_the_help_desk_unlocks_while_the_provider_is_down(site) -> None:
    site.issuer.is_down = True
    ended = await wgmap(site.opened.cluster, "device", "unlock", "laptop", "--tenant=acme")
    assert "laptop is not connected" in ended.err
    await site.run("device unlock laptop --tenant acme --address 2001:db8::1")
    assert await site.unlocked_for_s() == pytest.approx(12 * 3600, abs=60)


async def test_a_restore_drops_unlocks_and_keeps_dates_and_owners(site, tmp_path) -> None:
    before = await site.run("peer set laptop --tenant acme --until 3d")
    await site.post("unlock", site.token())
    await site.run(f"backup {tmp_path}/backup")
    async with serving(tmp_path / "new.sock") as new:
        await json_of(new, "restore", f"{tmp_path}/backup")
        after = await json_of(new, "peer", "show", "laptop", "--tenant=acme")
        assert (await json_of(new, "tenant", "show", "acme"))["users"] == "acme-org"
    assert (after["until"], after["owner"]) == (before["until"], "ada@acme.example")
    assert after["unlocked_until"] is None
