"""The rules of CONTRIBUTING.md for the web UI, in a real browser behind a faulty connection."""

import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from support.processes.browser import Browser, browser, firefox, needs_browser
from support.processes.faulty_link import FaultyLink, faulty_link
from support.processes.ui_cluster import UiServer, ui_server
from support.processes.ui_proxy import proxied
from support.waiting import TIMEOUT_S
from support.web_ui import (
    ENTER,
    ESCAPE,
    SEARCH,
    open_berlin,
    row,
    search,
    submit,
    wait_for_count,
    wait_for_rows,
    wait_for_value,
)
from wgmap.cli.api_client import Client
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.http import ui_files

pytestmark = [needs_browser, pytest.mark.slow]
needs_diff = pytest.mark.skipif(
    not ui_files.DIFF_LIBRARY.exists(), reason="needs node-diff (scripts/setup.sh dev)"
)
BERLIN = "/v1/peers/cpe-berlin-01"
PHONE = {"width": 360, "height": 560, "deviceScaleFactor": 1, "mobile": True}
ASKS_BEFORE_LEAVING = 'return !dispatchEvent(new Event("beforeunload", { cancelable: true }))'
IS_IN_SIGHT = """
const { top, bottom, left, right } = document.querySelector(arguments[0]).getBoundingClientRect();
return top >= 0 && left >= 0 && bottom <= innerHeight && right <= innerWidth;
"""
MERGE = """
const texts = [...arguments];
return import("./merge.js").then(async ({ loadDiff, merge }) => merge(await loadDiff(), ...texts));
"""


def rule(name: str, port: int = 22) -> str:
    return f'[rules.{name}]\nfrom = ["cpe"]\nto = ["office"]\nports = ["tcp/{port}"]\n'


@dataclass
class Site:
    server: UiServer
    link: FaultyLink
    client: Client  # of a colleague

    def apply_policy(self, text: str) -> None:
        self.client.change("PUT", "/v1/policy", {"text": text})

    def add_gateway(self) -> None:
        group = {"name": "access", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
        group["gateway_key"] = str(PrivateKey.generate().public)
        self.client.change("POST", "/v1/groups", group)


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser() as window:
        yield window


@pytest.fixture
def site(window: Browser, tmp_path) -> Iterator[Site]:
    socket = tmp_path / "admin.sock"
    with (
        ui_server(socket, 5) as server,
        proxied(socket, "--admin") as proxy,
        faulty_link(proxy.address) as link,
    ):
        window.troubles()
        window.open(link.url)
        window.wait_for(".timeline [data-event]")
        yield Site(server, link, Client(socket))
        window.open("about:blank")
    assert not [line for line in window.troubles() if "Uncaught" in line]


# Nothing that was typed, and no secret that is shown once, is lost.


@needs_diff
def test_two_editors_of_the_rules_keep_both_texts_also_over_a_reload(window, site) -> None:
    site.apply_policy(rule("old"))
    window.go("rules")
    window.click("#edit-policy")
    window.fill("#draft", rule("old") + rule("mine"))
    site.apply_policy(rule("old") + rule("theirs", 80))
    window.reload()
    window.says("#theirs ins", "[rules.theirs]")
    window.click("#compare")
    window.says("#editor", "First choose")
    window.click("#merge")
    window.click("#discard")
    window.click("#cancel")
    window.click("#compare")
    submit(window, "The policy is in force")
    assert site.client.get("/v1/policy")["text"] == rule("old") + rule("theirs", 80) + rule("mine")


@pytest.mark.drill
@needs_diff
def test_a_merge_has_both_changes_or_marks_the_conflict(window, site) -> None:
    for base, mine, theirs, merged in (
        ("a b c d", "A b c d", "a b c D", "A b c D"),
        ("a b c", "a c", "a b c d", "a c d"),
        ("a b", "a x b", "a x b", "a x b"),
        ("a", "a [x]", "a #y [y]", "a #y [y] [x]"),
        ("a", "a x", "a [y]", "a <<<<<<< yours x ======= [y] >>>>>>> theirs"),
        ("a b c", "a X c", "a Y c", "a <<<<<<< yours X ======= Y >>>>>>> theirs c"),
        ("a b c", "a X c", "a c", "a <<<<<<< yours X ======= >>>>>>> theirs c"),
    ):
        result = window.run(MERGE, *(text.replace(" ", "\n") for text in (base, mine, theirs)))
        assert (result["text"].split(), result["conflicts"]) == (merged.split(), "<" in merged)


def test_a_form_outlasts_a_confirmation_an_error_esc_and_a_reload(window, site) -> None:
    site.server.do("tag cpe-berlin-01 cpe")
    site.apply_policy(rule("office"))
    open_berlin(window)
    window.click("#edit")
    window.fill("#name", "bob phone")
    window.fill("#tags", f"vip{ENTER}")
    window.says("dialog h1", "Change the tags")
    window.click("#cancel")
    window.type("#tags", ENTER)
    window.says("dialog h1", "Change the tags")
    window.click("#submit")
    window.says("label:has(#name) .note", "Name: must")
    window.wait_for_focus("#name")
    window.keys(ESCAPE)
    window.wait_for_no("dialog[open]")
    window.reload()
    window.click("#edit")
    wait_for_value(window, "#name", "bob phone")
    wait_for_value(window, "#tags", "vip")
    window.click("#cancel")
    window.click("#edit")
    wait_for_value(window, "#name", "cpe-berlin-01")


@pytest.mark.drill
def test_a_field_that_a_colleague_has_changed_too_shows_both_values(window, site) -> None:
    open_berlin(window)
    window.click("#edit")
    window.type("#description", "mine")
    site.client.change("PATCH", BERLIN, {"description": "theirs", "tags": ["unpaid"]})
    window.click("#submit")
    window.says("label:has(#description) .note", "changed this to: theirs")
    window.click("#submit")
    window.says("#panel .facts", "mine")
    assert site.client.get(BERLIN)["tags"] == ["unpaid"]


def lose_the_answer(window: Browser, site: Site, request: bytes) -> None:
    """Submit a form over a connection that is cut after the request, and then again."""
    site.link.cuts = request
    window.click("#submit")
    window.says("dialog", "This server did not answer, so the change")
    site.link.cuts = b"never"
    window.keys(ESCAPE * 3)
    window.click("#submit")


def test_a_new_key_and_a_token_are_shown_although_the_first_answer_is_lost(window, site) -> None:
    site.add_gateway()
    old_key = str(PrivateKey.generate().public)
    site.client.change("POST", "/v1/devices", {"name": "phone", "key": old_key})
    window.go("peers", peer="default/phone")
    window.click("#rekey")
    lose_the_answer(window, site, b"PATCH")
    window.wait_for("#file")
    [secret] = re.findall("PrivateKey = (.*)", window.text("#file"))
    assert site.client.get("/v1/peers/phone")["device_key"] == str(PrivateKey.parse(secret).public)
    window.click("#done")

    window.go("tokens")
    window.click("#add-token")
    window.type("#name", "portal")
    window.type("#into", "default")
    lose_the_answer(window, site, b"POST")
    window.says("dialog h1", "Replace the token portal?")
    window.click("#submit")
    window.says("dialog h1", "Token portal")
    window.click("#done")

    open_berlin(window)
    window.click("#edit")
    window.fill("#name", "renamed")
    lose_the_answer(window, site, b"PATCH")
    window.says("#panel h1", "renamed")


def test_what_is_typed_for_one_peer_reaches_no_namesake(window, site) -> None:
    open_berlin(window)
    window.click("#edit")
    window.type("#description", "mine")
    site.client.change("PATCH", BERLIN, {"name": "former"})
    site.client.change("PATCH", "/v1/peers/router-office", {"name": "cpe-berlin-01"})
    window.click("#submit")
    window.says("dialog", "belongs to another key now")
    window.click("#submit")
    window.says("dialog", "belongs to another key now")
    assert site.client.get(BERLIN)["description"] == ""


@pytest.mark.drill
@pytest.mark.skipif(not shutil.which("geckodriver"), reason="needs firefox and geckodriver")
@pytest.mark.filterwarnings("ignore:Implicitly cleaning up <HTTPError 405")  # in Selenium's quit
def test_firefox_makes_a_key_keeps_it_over_esc_and_saves_its_file(site, tmp_path) -> None:
    site.add_gateway()
    saved = tmp_path / "phone.conf"
    with proxied(tmp_path / "admin.sock") as proxy, firefox(tmp_path) as window:
        window.open(proxy.address)
        window.go("peers")
        window.click("#add-device")
        window.type("#name", f"phone{ENTER}")
        window.wait_for("#code")
        window.keys(ESCAPE * 3)
        window.click("#download")
        window.until(lambda: saved.exists() and saved.read_text() == window.text("#file"), "saved")
    [secret] = re.findall("PrivateKey = (.*)", saved.read_text())
    assert site.client.get("/v1/peers/phone")["device_key"] == str(PrivateKey.parse(secret).public)


def test_neither_esc_nor_another_dialog_ends_a_save_or_a_secret(window, site) -> None:
    window.go("invitations")
    window.click("#invite")
    site.link.holds = b"POST"
    window.click("#submit")
    assert site.link.held.wait(TIMEOUT_S)
    window.keys(ESCAPE * 3)
    assert (window.count("dialog[open] form"), window.run(ASKS_BEFORE_LEAVING)) == (1, True)
    site.link.holds = b"never"
    window.wait_for("#secret")
    window.keys(ESCAPE * 3)
    window.run('import("./dialogs.js").then(({ tell }) => { tell("Late"); })')
    window.run("document.querySelector('dialog').close()")  # as the back key of a phone does
    window.wait_for("dialog[open] #secret")
    assert window.run(ASKS_BEFORE_LEAVING)
    window.click("#done")
    window.says("dialog h1", "Late")
    assert not window.run(ASKS_BEFORE_LEAVING)


# What the page no longer knows, it does not show as current.


def test_a_silent_server_is_reported_and_ends_a_save_that_hangs(window, site) -> None:
    open_berlin(window)
    window.click("#edit")
    window.type("#description", "kept")
    window.says("#health", "healthy")
    site.link.is_silent = True
    window.click("#submit")
    window.says("#health", "no answer")
    window.says("#stale", "The other servers are ms2, ms3.")
    window.says("dialog", "This server did not answer, so the change")
    site.link.is_silent = False
    window.says("#health", "healthy")
    assert not window.text("#stale")
    window.click("#submit")
    window.says("#panel .facts", "kept")


def test_a_verdict_follows_tags_and_suspensions(window, site) -> None:
    site.server.do("tag cpe-berlin-01 cpe")
    site.server.do("tag router-office office")
    site.apply_policy(rule("office"))
    window.go("rules", source="CPE-berlin-01.wgmap", destination="router-office", service="TCP/22")
    window.says("#verdict", "Allowed by office")
    site.client.change("POST", "/v1/peers/router-office/suspend", {})
    window.says("#verdict", "Denied: router-office is suspended")
    site.client.change("POST", "/v1/peers/router-office/resume", {})
    site.server.do("tag cpe-berlin-01 other")
    window.says("#verdict", "Denied: no rule")


def test_on_a_slow_link_no_key_or_button_acts_on_what_was_shown_before(window, site) -> None:
    window.go("peers", peer="default/backup-vault")
    window.wait_for("#revoke")
    window.wait_for(row("backup-vault"))
    site.link.delay_s = 0.5
    window.keys(f"/hamburg{ENTER}{ENTER}")
    window.says("#panel h1", "cpe-hamburg-02")
    assert "backup-vault" not in window.text("#panel")

    site.server.do("tenants")
    window.go("fleet", tenant="acme")
    for text in "first", "second":
        window.click("#edit-tenant")
        window.type("#description", f"{text}{ENTER}")
        window.wait_for_no("dialog[open]")
    assert set(re.findall("first|second", site.client.get("/v1/tenants/acme")["description"])) == {
        "first",
        "second",
    }


# What a page shows can be searched for.


@pytest.mark.drill
def test_the_audit_trails_time_is_found_in_any_zone_and_a_tenant_in_any_case(window, site) -> None:
    site.server.do("tenants")
    site.client.change("PATCH", BERLIN, {"description": "Shop"})
    window.devtools("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    window.go("audit")
    window.says("tbody tr", 'description "Shop" (was none)')
    search(window, window.text("tbody time"))
    window.says("#count", "as of")
    window.says("tbody tr", "Shop")
    window.type("#tenant", f"Globex{ENTER}")
    window.go(
        "peers", tenant=window.until(lambda: re.findall("tenant=(.*?)&", window.address()), "it")[0]
    )
    window.type(SEARCH, "router-office.wgmap")
    wait_for_rows(window, "router-office,globex")
    window.go("contacts", tenant="globx")
    window.says(".map", "no tenant globx")


# A message stands at its field, in the form's words.


def test_a_forms_advice_can_be_followed_in_it(window, site) -> None:
    site.server.do("tenants")
    window.go("tenants")
    window.click("#add-tenant")
    window.type("#name", "shop")
    window.type("#pool", f"10.0.0.0/24 nonsense{ENTER}")
    window.says("label:has(#pool) .note", "Address pool: 'nonsense'")
    window.fill("#pool", f"10.0.0.0/24{ENTER}")
    window.says("label:has(#pool) .note", "add it with “Overlay”")
    window.type("#overlay", f"10.0.0.0/16{ENTER}")
    window.click("#edit-tenant")
    window.type("#description", f"Shop{ENTER}")
    window.says("#tenant-facts", "Shop")
    assert site.client.get("/v1/audit")[-1]["detail"] == 'description "Shop" (was none)'

    window.go("fleet", tenant="acme")
    window.says("#caller", "acme")
    window.click("#edit-tenant")
    window.fill("#max-peers", f"2{ENTER}")
    window.says("dialog", "its 4 peers stay")
    window.click("#done")
    window.click("#invite")
    window.type("#name", f"router-office{ENTER}")
    window.says("label:has(#name) .note", "with “Replace”")
    window.click("#replace")
    submit(window, "Invitation")


def test_the_help_desk_gives_a_device_an_owner_and_an_end_and_unlocks_it(window, site) -> None:
    site.add_gateway()
    window.go("peers")
    window.click("#add-device")
    window.type("#name", "laptop")
    window.type("#owner", "ada@acme.example")
    window.type("#until", f"Friday{ENTER}")
    window.says("dialog", "is not like 4h")
    window.fill("#until", f"3d{ENTER}")
    window.click("#done")
    window.go("peers", peer="default/laptop")
    window.says("#panel", "access until")
    window.click("#unlock")
    window.click("#submit")
    window.says("dialog", "is not connected")
    window.type("#address", f"203.0.113.7{ENTER}")
    window.says("#panel", "from 203.0.113.7")
    window.click("#lock")
    submit(window, "laptop is locked")
    device = site.client.get("/v1/peers/laptop")
    assert (device["owner"], device["unlocked_until"]) == ("ada@acme.example", None)
    left = datetime.fromisoformat(device["until"]) - datetime.now(UTC)
    assert timedelta(hours=71) < left <= timedelta(hours=72)


@pytest.mark.drill
def test_a_groups_address_is_edited_and_doubtful_changes_get_warnings(window, site) -> None:
    site.add_gateway()
    window.go("peers", peer="default/access")
    window.click("#edit")
    window.fill("#address", f"192.0.2.101{ENTER}")
    window.click("#done")
    window.says("#panel", "192.0.2.101")
    window.click("#close-panel")
    window.click("#add-device")
    window.type("#name", "router")
    window.type("#routes", f"10.66.128.128/28{ENTER}")
    window.says("dialog", "inside the gateway's pool")
    window.click("#done")
    window.go("rules")
    window.click("#edit-policy")
    window.click("#compare")
    window.says("dialog", "denies everything")


# It works on a small phone and by keyboard.


def test_on_a_phone_a_refusal_is_in_sight_and_back_closes_the_panel(window, site) -> None:
    site.add_gateway()
    window.devtools("Emulation.setDeviceMetricsOverride", PHONE)
    try:
        window.go("peers", search="cpe")
        window.click("#add-device")
        assert window.until(lambda: window.run(IS_IN_SIGHT, "#gateway"), "the menu fits")
        window.type("#name", "bob phone")
        window.click("#submit")
        window.until(lambda: window.run(IS_IN_SIGHT, ".note"), "the refusal is in sight")
        window.click("#cancel")
        window.click(row("cpe-000001"))
        window.wait_for("#edit")
        window.run("history.back()")
        window.until(lambda: not window.is_displayed("#panel"), "the panel closes")
        assert window.address().endswith("#peers?search=cpe")
        wait_for_count(window, "7 peers")
        assert window.run(IS_IN_SIGHT, "#sign-out")
    finally:
        window.devtools("Emulation.clearDeviceMetricsOverride", {})


def test_the_focus_stays_near_a_button_that_goes_and_everybody_can_sign_out(window, site) -> None:
    open_berlin(window)
    for button, past in ("#suspend", "suspended"), ("#resume", "resumed"):
        window.click(button)
        submit(window, past)
        window.wait_for_no(button)
        window.wait_for_focus("#panel, #panel *")
    window.click("#delete")
    window.type("#sure", "cpe-berlin-01 ")
    submit(window, "deleted")
    wait_for_count(window, "0 peers")
    window.wait_for_focus("main, main *")

    site.client.change("POST", "/v1/invitations", {})
    window.go("invitations")
    window.click(".withdraw")
    window.click("#submit")
    window.says("tbody .chip", "withdrawn")
    window.wait_for_focus("tbody *")
    window.click("#sign-out")
    window.says("dialog[open]", "no longer valid")
    assert not window.count("tbody tr")


@pytest.mark.drill
def test_a_tenants_page_reports_a_revoked_token_and_keeps_its_draft(window, site) -> None:
    site.server.do("tenants")
    with browser(1280, 900, "--ignore-certificate-errors") as own:
        own.open(f"{site.server.url}/#invitations")
        own.type("#token", site.server.do("token operate 1") + ENTER)
        own.click("#invite")
        own.type("#description", "half typed")
        site.client.change("DELETE", "/v1/tokens/operate-1", {})
        own.says("dialog", "wrong, revoked or expired")
        assert "wgmap token" not in own.text("dialog")
        own.says("#stale", "may be out of date")
        own.type("#token", site.server.do("token operate 1") + ENTER)
        own.wait_for_no("#token")
        own.click("#invite")
        wait_for_value(own, "#description", "half typed")
        own.click("#cancel")
        own.click("#sign-out")
        own.wait_for("dialog[open] #token")
