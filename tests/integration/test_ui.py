"""The web UI in a real browser, in front of an in-memory cluster."""

import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from support import qr_codes
from support.builders.groups import LONG_NETWORKS
from support.processes.api_server import serving
from support.processes.browser import Browser, browser, needs_browser
from support.processes.ui_cluster import ui_server
from support.processes.ui_proxy import proxied
from support.processes.ui_server import HOSTILE_TAG, LONG_NAME
from support.web_ui import (
    ESCAPE,
    SEARCH,
    apply_policy,
    assert_only_refusals,
    leave_search,
    open_berlin,
    opened,
    row,
    search,
    submit,
    wait_for_count,
    wait_for_rows,
    wait_for_value,
)
from wgmap.cli.api_client import Client
from wgmap.protocol import joining
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.cli.main import main as wgmap
from wgmap_cluster.state.rows import Role

MANY = 100_000
REPOSITORY = Path(__file__).parents[2]
STAFF_VIEWS = [
    "fleet",
    "tenants",
    "peers",
    "invitations",
    "rules",
    "audit",
    "contacts",
    "cluster",
    "usage",
]
# Returns the sizes in bytes of all responses about peers that the page has loaded.
PEER_RESPONSE_SIZES = """
return performance.getEntriesByType("resource")
  .filter((entry) => entry.name.includes("/v1/peers"))
  .map((entry) => entry.decodedBodySize);
"""
REQUESTED_PATHS = """
return performance.getEntriesByType("resource").map((entry) => new URL(entry.name).pathname);
"""
API_REQUESTS = """
return performance.getEntriesByType("resource")
  .map((entry) => new URL(entry.name))
  .filter((url) => url.pathname.startsWith("/v1/"))
  .map((url) => url.pathname + url.search);
"""
EVENT_SUBJECTS = """
return [...document.querySelectorAll(".timeline .detail b")].map((subject) => subject.textContent);
"""
CLIPBOARD = ["clipboardReadWrite", "clipboardSanitizedWrite"]
INSECURE = "--ignore-certificate-errors"  # The certificate is self-signed.
CLOSE_PANEL_WHILE_LOADING = """
    const [how, name] = arguments;
    return import("./panel.js").then((panel) => {
        const read = panel[how]({ name, tenant: "default" });
        panel.close();
        return read;
    });
"""
TENANT_VIEWS = ["fleet", "peers", "invitations", "rules", "audit"]
# The digits and the "t" in it are also keys that switch the view and the theme.
POLICY = f"""# </pre></textarea>{HOSTILE_TAG}
[rules.office]
from = ["cpe"]
to = ["office"]
ports = ["tcp/22"]
"""
SELECTED_TEXT = """
const { value, selectionStart, selectionEnd } = document.getElementById("draft");
return value.slice(selectionStart, selectionEnd);
"""
# Records each request, and drops the response to the first POST after the server has applied it.
DROP_A_RESPONSE = """
const original = window.fetch;
let isLost = false;
window.sent = [];
window.fetch = async (path, options) => {
  window.sent.push(JSON.stringify([path, options]));
  const response = await original(path, options);
  if (options.method !== "POST" || isLost) return response;
  isLost = true;
  throw new TypeError("lost");
};
"""
# Injects a PostUp command into responses about a device: into the config, or also into a field.
INJECT_POSTUP = """
const honest = window.fetch;
window.fetch = async (path, options) => {
  const response = await honest(path, options);
  if (!path.includes("/v1/devices")) return response;
  const device = await response.json();
  device.config += "PostUp = id\\n";
  if (window.isValueForged) device.file.domain += "\\nPostUp = id";
  return Response.json(device);
};
"""
WITHOUT_X25519 = "crypto.subtle.generateKey = () => Promise.reject(new DOMException())"
ENROL = ("peer", "add", "a1", "--prefix", "10.66.1.0/24", "--control-address", "127.0.0.31")

pytestmark = [needs_browser, pytest.mark.slow]
needs_qr_encoder = pytest.mark.skipif(
    not ui_files.QR_ENCODER.exists(), reason="needs node-qrcode-generator (scripts/setup.sh dev)"
)


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser(1280, 900, INSECURE) as window:
        yield window


@pytest.mark.drill
def test_a_hundred_thousand_peers_are_searched_without_loading_the_whole_list(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, MANY) as server:
        window.says("h1", "90,004 of 100,004 peers online")
        window.go("peers")
        wait_for_count(window, "100,004 peers, and 1 revoked")
        assert window.count("tbody tr") <= 200
        sizes = window.until(lambda: window.run(PEER_RESPONSE_SIZES), "the sizes of the answers")
        assert 0 < max(sizes) < MANY * 2, "the page loads some rows, and never the whole list"
        for text in ("cpe-099999", "10.65.134.159"):
            search(window, text)
            wait_for_count(window, "1 peer")
            window.wait_for(row("cpe-099999"))
            leave_search(window)
            wait_for_count(window, "100,004 peers, and 1 revoked")
        search(window, "xyz")
        wait_for_count(window, "0 peers")
        window.says(".empty", "No peers to show")
        leave_search(window)
        window.go("peers", peer="default/cpe-hamburg-02")
        window.says("#panel .card", "192.0.2.22")
        server.do("enrol new-one 77")
        window.go("peers")
        search(window, "new-")
        wait_for_count(window, "1 peer")


@pytest.mark.drill
def test_scrolling_loads_the_next_page_of_rows(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 1000):
        window.go("peers")
        window.until(lambda: window.count("tbody tr") >= 60, "a page")
        window.run("scrollTo(0, document.body.scrollHeight)")
        window.until(lambda: window.count("tbody tr") >= 120, "the next page")
        names = window.attributes("tbody tr", "data-key")
        assert names == sorted(set(names))


@pytest.mark.drill
def test_peers_are_filtered_by_state_tag_address_and_tenant(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 10) as server:
        window.says("h1", "13 of 14 peers online")
        window.click("[data-figure=offline]")
        wait_for_rows(window, "cpe-000009,default")
        assert window.count("tbody .chip") == 1, "one state for a peer"
        window.says("tbody time", "years ago")
        window.choose("#state", "online")
        window.says(row("router-office"), "onlinerouter-office.wgmap")
        window.says(row("router-office"), "public")
        window.choose("#state", "revoked")
        wait_for_rows(window, "build-farm-7,default")
        window.choose("#state", "any state")
        server.do("tag router-office site=berlin")
        window.type(SEARCH, "site=ber")
        wait_for_count(window, "1 peer")
        window.says(row("router-office"), "site=berlin")
        window.click(row("router-office"))
        window.says("#panel .facts", "site=berlin")
        window.keys(ESCAPE)
        window.fill(SEARCH, "10.66.100.7")
        server.do("tenants")
        wait_for_rows(window, "router-office,acme", "router-office,globex")
        window.says(row("router-office", "globex"), "globex")
        window.click(row("router-office", "globex"))
        window.says("#panel .facts", "globex")
        window.go("fleet")
        window.says("#warnings", "The pool of tenant globex")
        window.type("#tenant", "acme\ue007")
        window.says("h1", "0 of 4 peers online")
        assert not window.count("#warnings *")
        window.click("[data-figure=never_connected]")
        wait_for_rows(
            window, "cpe-9,acme", "cpe-10,acme", "router-office,acme", f"{LONG_NAME},acme"
        )
        window.type("#tag", LONG_NAME)
        wait_for_rows(window, f"{LONG_NAME},acme")
        window.click(row(LONG_NAME, "acme"))
        window.says("#panel .facts", HOSTILE_TAG)
        assert HOSTILE_TAG in window.text("tbody")
        assert not window.count("img")


@pytest.mark.drill
def test_a_thousand_tenants_are_searchable_and_the_url_keeps_the_filters(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 10) as server:
        server.do("tenants")
        server.do("customers 1000")
        window.says(".timeline li", "customer-1000 and at least")
        window.go("tenants")
        wait_for_count(window, "1,003 tenants")
        window.choose("#order", "most peers")
        window.wait_for('tr:nth-child(3)[data-key="globex"]')
        window.type(SEARCH, "mer-999")
        window.reload()
        wait_for_rows(window, "customer-999")
        window.click("tbody tr")
        window.says("#caller", "Tenant customer-999")
        window.run("history.back()")
        wait_for_rows(window, "customer-999")
        wait_for_value(window, "#order", "peers")

        window.go("peers", tenant="default")
        window.choose("#state", "offline")
        window.click(row("cpe-000009"))
        assert window.address().endswith("?tenant=default&status=offline&peer=default/cpe-000009")
        window.reload()
        wait_for_rows(window, "cpe-000009,default")
        assert window.attribute("#panel time", "title").startswith("2023-11-1")

        window.go("audit", search="enrol berlin")  # A thousand rows are newer.
        window.says("#count", "1 change, as of")


def add_customer(client: Client, number: int) -> None:
    """Add the tenant customer-NUMBER with a token, an invitation, and a gateway called edge."""
    tenant = f"customer-{number}"
    client.change("POST", "/v1/tenants", {"name": tenant})
    client.change("POST", "/v1/tokens", {"name": tenant, "tenant": tenant, "role": "read"})
    invitation = {"name": "router", "tenant": tenant, "tags": [f"site-{number}"]}
    client.change("POST", "/v1/invitations", invitation)
    group = {"name": "edge", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
    gateway_key = str(PrivateKey.generate().public)
    client.change("POST", "/v1/groups", group | {"tenant": tenant, "gateway_key": gateway_key})


def tour(window: Browser, customers: int) -> None:
    """Open each view and each dialog that adds something, and search the tokens and invitations."""
    shown = {"fleet": ".figures", "rules": "h1", "contacts": "h1", "cluster": ".servers"}
    buttons = {
        "tenants": ["#add-tenant"],
        "peers": ["#add-group", "#add-device"],
        "invitations": ["#invite"],
        "tokens": ["#add-token"],
    }
    for view in [*STAFF_VIEWS, "tokens"]:
        window.go(view)
        window.wait_for(shown.get(view, "tbody tr"))
        for button in buttons.get(view, []):
            window.click(button)
            window.wait_for("dialog[open] #submit")
            window.keys(ESCAPE)
            window.wait_for_no("dialog[open]")
    window.go("tokens", search=f"customer-{customers}")
    wait_for_rows(window, f"customer-{customers}")
    window.go("tokens", search="read")  # a role
    wait_for_count(window, f"{customers + 1} tokens")  # The server starts with one for each role.
    window.go("tokens", tenant="customer-7")
    wait_for_rows(window, "customer-7")
    window.go("invitations")
    wait_for_count(window, f"{customers} invitations")
    window.go("invitations", search=f"site-{customers}")
    wait_for_count(window, "1 invitation")
    window.go("fleet", tenant="customer-7")
    window.wait_for("#billable")


@pytest.mark.drill
def test_no_view_or_dialog_loads_all_tenants(window: Browser, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    customers = 220
    with opened(window, tmp_path, 0, "--admin", refusals=(404,)):
        for number in range(1, customers + 1):
            add_customer(client, number)
        window.reload()
        window.run("performance.setResourceTimingBufferSize(100000)")
        tour(window, customers)
        window.go("peers")
        window.click("#add-device")
        window.type("#into", "nobody\ue007")
        window.says("dialog .note", "No tenant nobody")
        window.fill("#into", "customer-7\ue007")
        window.type("#name", "phone\ue007")
        window.says("#file", "Address = 10.66.128.2/32")
        assert client.get("/v1/peers/phone")["tenant"] == "customer-7"

        # The recent events have a fixed limit too, but it is above this number of tenants.
        requests = set(window.run(API_REQUESTS)) - {"/v1/events?hide_managed=1&newest=1000"}
        assert {"/v1/tokens", "/v1/invitations", "/v1/groups"} <= {
            urlsplit(request).path for request in requests
        }
        # A POST, a stream and a refused request cannot be read again.
        requests -= {"/v1/devices", "/v1/events?follow=1&hide_managed=1"}
        requests -= {"/v1/groups?tenant=nobody"}
        for request in requests:
            response = b"".join(client.receive(request))
            assert len(set(re.findall(rb"customer-\d+", response))) <= 200, request


@pytest.mark.drill
def test_tenants_groups_and_tokens_are_created_and_all_views_agree_on_the_peer_count(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")
    with opened(window, tmp_path, 10, "--admin"):
        _add_and_change_a_tenant(window)
        window.click("nav [data-view=peers]")
        window.click("#add-group")
        window.type("#name", "lan")
        window.type("#prefixes", "10.66.200.0/24")
        submit(window, "lan is added")
        wait_for_rows(window, "lan,mueller")

        window.click("nav [data-view=tokens]")
        window.click("#add-token")
        window.type("#name", "portal")
        submit(window, "Token portal")
        wait_for_rows(window, "portal")
        (token,) = (token for token in client.get("/v1/tokens") if token["name"] == "portal")
        assert (token["tenant"], token["role"]) == ("mueller", "read")
        window.click("tbody .revoke")
        submit(window, "portal is revoked")
        wait_for_count(window, "0 tokens")

        window.go("fleet")
        window.says("#sum", "15 peers: 14 hosts, 0 devices and 1 group.")
        window.go("peers")
        wait_for_count(window, "15 peers, and 1 revoked")
        window.go("cluster")
        window.says(".figures", "15peers")


def _add_and_change_a_tenant(window: Browser) -> None:
    window.go("tenants")
    window.click("#add-tenant")
    window.type("#name", "mueller")
    window.type("#description", f"Müller {HOSTILE_TAG}\ue007")
    window.says("#tenant-facts", f"Müller {HOSTILE_TAG}")
    window.click("#edit-tenant")
    window.fill("#max-peers", "7\ue007")
    window.says("#tenant-facts", "0 of at most 7")
    window.click("#suspend-tenant")
    submit(window, "mueller is suspended")
    window.says("#suspend-tenant", "Resume")
    window.click("#suspend-tenant")
    submit(window, "mueller is resumed")


@pytest.mark.drill
def test_a_tag_change_previews_the_peer_pairs_that_lose_access(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")
    with opened(window, tmp_path, 5) as server:
        server.do("tag cpe-berlin-01 cpe")
        server.do("tag router-office office")
        server.do("tell cpe-berlin-01 router-office sent")
        apply_policy(tmp_path, POLICY)
        client.change("POST", "/v1/groups", {"name": "lan", "prefixes": ["10.66.200.0/24"]})
        open_berlin(window)
        window.click("#edit")
        window.type("#description", "Bäckerei")
        window.type("#group", "lan")
        window.fill("#tags", "vip\ue007")
        window.says("#losses", "cpe-berlin-01 → router-office loses tcp/22")
        assert client.get("/v1/peers/cpe-berlin-01")["tags"] == ["cpe"]
        window.click("#submit")
        for text in ("vip", "Bäckerei", "member of lan"):
            window.says(row("cpe-berlin-01"), text)


@pytest.mark.guarantee
def test_an_edit_does_not_overwrite_a_concurrent_edit(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5, refusals=(409, 412)) as server:
        open_berlin(window)
        window.click("#edit")
        window.fill("#name", "cpe-potsdam-01")
        server.do("tag cpe-berlin-01 unpaid")
        window.click("#submit")
        window.says("dialog .outcome.bad", "somebody else has changed this peer")
        wait_for_value(window, "#tags", "unpaid")
        wait_for_value(window, "#name", "cpe-potsdam-01")
        window.fill("#name", "router-office")
        window.click("#submit")
        window.says("dialog .outcome.bad", "taken")
        window.fill("#name", "cpe-potsdam-01")
        window.type("#prefixes", "\n10.66.77.0/24")
        window.type("#tags", " site=potsdam")
        window.click("#submit")
        window.says("#panel h1", "cpe-potsdam-01")
        for text in ("10.66.1.0/24", "10.66.77.0/24", "unpaid", "site=potsdam"):
            window.says("#panel .facts", text)


def test_a_concurrent_change_stops_no_suspension_and_no_revocation_of_the_same_key(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")
    path = "/v1/peers/cpe-berlin-01"
    with opened(window, tmp_path, 5, refusals=(412,)):
        client.change("POST", "/v1/tenants", {"name": "mueller"})
        open_berlin(window)
        window.click("#suspend")
        window.wait_for("#submit")
        client.change("PATCH", path, {"description": "changed"})
        submit(window, "cpe-berlin-01 is suspended")
        window.wait_for("#resume")

        window.click("#revoke")
        window.type("#sure", "cpe-berlin-01")
        key = client.get(path)["control_key"]
        client.change("PATCH", path, {"control_key": str(PrivateKey.generate().public)})
        window.click("#submit")
        window.says("dialog .outcome.bad", "somebody else has changed this peer")
        assert not client.get(path)["revoked"]
        client.change("PATCH", path, {"control_key": key})
        submit(window, "cpe-berlin-01 is revoked")
        assert client.get(path)["revoked"]

        window.go("tenants")
        window.click('tr[data-key="mueller"]')
        window.click("#suspend-tenant")
        client.change("PATCH", "/v1/tenants/mueller", {"description": "changed"})
        submit(window, "mueller is suspended")


@pytest.mark.guarantee
def test_a_tenant_manages_its_peers_and_sees_no_other_tenant_or_server(
    window: Browser, tmp_path: Path
) -> None:
    with ui_server(tmp_path / "admin.sock", 5) as server:
        try:
            server.do("tenants")
            window.troubles()
            window.open(server.url)
            window.type("dialog[open] #token", server.do("token operate 1") + "\ue007")
            window.says("h1", "0 of 4 peers online")
            window.says("#own-tenant", "acme")
            _invite_and_withdraw(window)
            _suspend_resume_and_delete(window)
            window.go("audit")
            window.says("tbody tr", "operate-1deleterouter-office")
            views = window.attributes("nav a", "data-view")
            assert views == TENANT_VIEWS
            for view in views:
                window.go(view)
                window.wait_for(".sheet tbody tr, .empty, .timeline li")
                assert not re.search(r"globex|berlin|ms\d", window.text("body")), view
            cluster_wide = {"/v1/status", "/v1/history", "/v1/contacts"}
            assert not cluster_wide.intersection(window.run(REQUESTED_PATHS))
            assert_only_refusals(window, (401,))
        finally:
            window.open("about:blank")


def _invite_and_withdraw(window: Browser) -> None:
    window.devtools("Browser.grantPermissions", {"permissions": CLIPBOARD})
    window.go("invitations")
    window.click("#invite")
    window.type("#name", "cpe-11")
    window.type("#tags", "plan=gold")
    window.click("#submit")
    window.click("#copy")
    window.says("#copied", "Copied.")
    secret = window.text("#secret")
    assert joining.read(secret).servers
    assert window.run("return navigator.clipboard.readText()") == secret
    window.click("#done")
    window.wait_for_no("#secret")
    window.says("tbody tr", "plan=gold")
    window.click("tbody .withdraw")
    window.click("#submit")
    window.says("tbody .chip", "withdrawn")


def _suspend_resume_and_delete(window: Browser) -> None:
    window.go("peers")
    window.click(row("router-office", "acme"))
    window.says("#panel h1", "router-office")
    assert not re.search("Mappings|control", window.text("#panel"))
    window.click("#suspend")
    submit(window, "router-office is suspended")
    window.says(row("router-office", "acme"), "suspended")
    window.click("#resume")
    submit(window, "router-office is resumed")
    window.says("#panel .status", "never connected")
    window.click("#delete")
    window.type("#sure", "router-office")
    submit(window, "router-office is deleted")
    wait_for_count(window, "3 peers")
    assert not window.is_displayed("#panel")


def test_a_click_is_not_lost_while_the_list_changes(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5) as server:
        window.go("peers")
        wait_for_count(window, "9 peers, and 1 revoked")
        with window.mouse_down(row("cpe-berlin-01")):
            server.do("enrol the-last-one 77")
            wait_for_count(window, "10 peers, and 1 revoked")
        window.says("#panel h1", "cpe-berlin-01")


@pytest.mark.drill
def test_a_row_keeps_the_focus_while_the_list_changes(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5) as server:
        window.go("peers")
        wait_for_count(window, "9 peers, and 1 revoked")
        window.run("document.querySelector(arguments[0]).focus()", row("router-office"))
        server.do("enrol another-one 77")
        wait_for_count(window, "10 peers, and 1 revoked")
        window.wait_for_focus(row("router-office"))
        window.keys("\ue007")
        window.says("#panel h1", "router-office")
        server.do("enrol one-more 78")
        wait_for_count(window, "11 peers, and 1 revoked")
        window.keys(ESCAPE)
        window.until(lambda: not window.is_displayed("#panel"), "the panel closes")
        window.wait_for_focus(row("router-office"))
        window.keys("k")
        window.wait_for_focus(row("one-more"))
        window.go("contacts")
        pair = window.attribute("tr[data-key]", "data-key")
        window.run("document.querySelector('tr[data-key]').focus()")
        server.do("tell one-more another-one sent")
        window.wait_for(row("one-more another-one"))
        window.wait_for_focus(f'tr[data-key="{pair}"]')
        window.keys("k")
        window.wait_for_focus(row("one-more another-one"))  # The newest is above it.


@pytest.mark.drill
def test_a_server_outage_and_its_recovery_show_in_health_and_timeline(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 50) as server:
        window.says("#health", "healthy")
        server.do("lose ms3")
        window.says("main a.outcome", "ms3 is unreachable")
        window.click("main a.outcome")
        window.wait_for(".server.unreachable[data-server=ms3]")
        window.says("h1", "ms3 is unreachable; cluster tolerates no further failure.")
        window.wait_for('.timeline [data-event="unreachable"]')
        server.do("hear ms3")
        window.says("#health", "healthy")
        window.wait_for('.timeline [data-event="reachable"]')


@pytest.mark.drill
def test_charts_fetch_the_history_once_and_then_only_new_samples(
    window: Browser, tmp_path: Path
) -> None:
    sizes = """
        const all = performance.getEntriesByType("resource");
        return all.filter((one) => one.name.includes("/v1/history?after=") && one.responseEnd)
            .map((one) => one.decodedBodySize);
    """
    line = '[data-chart="lookups_per_s"] .line'
    with opened(window, tmp_path, 5):
        window.go("cluster")
        window.says('[data-chart="peer_notification_p99_s"] h3', "Peer notification, p99 and p50")
        answers = window.until(lambda: window.run(sizes), "the next poll")
        # A sample has about 300 bytes, and a slow machine collects several between two requests.
        assert max(answers) < 20_000, "some samples, not 720"
        drawn = window.attribute(line, "d")
        assert drawn.count("L") > 100, "the hour is still there"


def test_revoking_a_peer_requires_typing_its_name(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50):
        open_berlin(window)
        window.click("#revoke")
        window.wait_for_focus("#sure")
        assert window.count("dialog button.sure:disabled")
        window.keys("cpe-berlin")
        wait_for_value(window, "#sure", "cpe-berlin")
        assert window.count("dialog button.sure:disabled")
        window.keys("-01")
        window.click("dialog button.sure")
        window.says("dialog .outcome", "confirmed by ms1, ms2, ms3")
        window.click("dialog .actions button:last-child")
        window.says("#panel .chip", "revoked")
        assert not window.count("#revoke")
        for how in ("refresh", "open"):
            window.run(CLOSE_PANEL_WHILE_LOADING, how, "cpe-berlin-01")
            assert not window.is_displayed("#panel"), "a late response does not reopen the panel"
        window.wait_for_focus(row("cpe-berlin-01"))
        window.keys("\ue007")
        window.says("#panel .chip", "revoked")
        window.keys(ESCAPE)
        window.until(lambda: not window.is_displayed("#panel"), "the panel closes")
        window.says("tbody tr .chip.bad", "revoked")
        window.go("fleet")
        window.wait_for('.timeline [data-event="revoked"]')
        window.keys("t")
        window.wait_for('html[data-theme="dark"]')
        window.keys("t")


@pytest.mark.drill
def test_the_contacts_map_updates_live_and_filters_by_peer(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50) as server:
        window.go("contacts")
        window.wait_for('.map [data-peer="router-office"]')
        window.says("#sources", "Incomplete: ms2, ms3 did not respond.")
        pair = '.map [data-pair="cpe-000044 cpe-berlin-01"]'
        assert not window.count(pair)
        server.do("tell cpe-berlin-01 cpe-000044 sent")
        server.do("tell cpe-000044 cpe-berlin-01 pending")
        window.wait_for(f"{pair}.new.pending")
        window.says(row("cpe-000044 cpe-berlin-01"), "not acknowledged yet")
        search(window, "cpe-berlin-01")
        window.wait_for_no('[data-peer="router-office"]')
        window.wait_for(pair)
        leave_search(window)
        search(window, "nobody")
        window.says(".map .empty", "No notifications to or about nobody")


@pytest.mark.drill
def test_a_peers_panel_and_its_contacts_map_link_to_each_other(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 50):
        window.go("peers")
        window.click(row("router-office"))
        window.click("#contacts")
        window.wait_for('.map [data-peer="router-office"]')
        wait_for_value(window, SEARCH, "router-office")
        others = window.attributes(".map .node", "data-peer")
        assert "backup-vault" not in others
        window.keys(ESCAPE)
        window.run(
            "document.querySelector('[data-peer=router-office]').dispatchEvent(new Event('click'))"
        )
        window.says("#panel h1", "router-office")


def test_a_policy_is_validated_diffed_and_applied_and_its_verdicts_are_explained(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 5, refusals=(400, 412)) as server:
        server.do("tag cpe-berlin-01 cpe")
        server.do("tag router-office office")
        server.do("tell cpe-berlin-01 router-office sent")
        window.go("rules")
        window.says("#policy", "every peer reaches every other")
        window.click("#edit-policy")
        window.type("#draft", POLICY.replace("tcp/22", "tcp/0"))
        window.click("#compare")
        window.says("#editor .outcome.bad", "rule office")
        assert window.run(SELECTED_TEXT) == 'ports = ["tcp/0"]'
        window.fill("#draft", POLICY)
        window.go("peers")
        window.go("rules")
        window.click("#compare")
        window.says("dialog .facts", "rules addedoffice")
        assert re.search("cpe-berlin-01 → router-office [^→]* keeps tcp/22", window.text("#losses"))
        window.says("dialog", "This first policy denies all that its rules do not allow")
        window.says("dialog", "ms2, ms3 did not answer")
        apply_policy(tmp_path, "# Nothing is allowed.")
        window.click("#submit")
        window.says("#editor", "somebody else has changed the policy")
        window.click("#keep-mine")
        window.click("#compare")
        window.wait_for("#submit")
        server.do("lose ms3")
        window.click("#submit")
        window.says("dialog .outcome.warn", "not yet confirmed by ms3")
        window.click("#done")
        window.says("#origin", "1 rule, applied by")
        assert window.text("#policy pre") == POLICY
        assert not window.count("img")
        window.type("#source", "cpe-berlin-01")
        window.type("#destination", "router-office")
        window.type("#service", "22\ue007")
        window.says("#verdict", "Allowed by office")
        apply_policy(tmp_path, POLICY.replace('["cpe"]', '["noc"]'))
        window.says("#verdict", "Denied: no rule lets cpe-berlin-01 open tcp/22")
        window.says("#verdict li", "noc")


@pytest.mark.guarantee
def test_a_tenant_changes_only_its_own_policy(window: Browser, tmp_path: Path) -> None:
    with ui_server(tmp_path / "admin.sock", 5) as server:
        try:
            server.do("tenants")
            apply_policy(tmp_path, "# the provider's")
            window.open(f"{server.url}/#rules")
            window.type("dialog[open] #token", server.do("token operate 1") + "\ue007")
            window.click("#edit-policy")
            window.type("#draft", POLICY)
            window.click("#compare")
            window.says("dialog h1", "Apply this policy to acme?")
            window.says("dialog", "no peer has the tags cpe, office")
            assert not re.search(r"provider|ms\d", window.text("body"))
            submit(window, "The policy is in force")
            window.says("#origin", "operate-1")
            window.click("#remove-policy")
            submit(window, "The policy is removed")
            window.says("#policy", "There is no policy")
            assert Client(tmp_path / "admin.sock").get("/v1/policy")["text"] == "# the provider's"
        finally:
            window.open("about:blank")


def scan(window: Browser, client: Client, folder: Path) -> str:
    """Compare the QR code on the screen with the text and the server; return the private key."""
    window.wait_for("#code")
    window.shot(folder / "screen.png")
    file = qr_codes.decode(folder / "screen.png")
    assert file == window.text("#file")
    (secret,) = re.findall(r"PrivateKey = (.*)", file)
    device = client.get("/v1/devices/phone1")
    assert file.replace(f"PrivateKey = {secret}\n", "") == device["config"]
    assert str(PrivateKey.parse(secret).public) == device["device_key"]
    window.click("#done")
    window.wait_for_no("#file")
    sent = " ".join(window.run("return window.sent"))
    assert device["device_key"] in sent
    assert secret not in sent + window.run("return document.body.outerHTML")
    return str(secret)


def submit_with_a_forged_value(window: Browser) -> None:
    window.run("window.isValueForged = true")
    window.click("#submit")
    window.says("dialog", "the server's answer is invalid")
    window.run("window.isValueForged = false")


def open_rekey(window: Browser) -> None:
    window.click("#rekey")
    window.wait_for("#submit")


def rekey_after_another_change(window: Browser, client: Client) -> None:
    """Check that a device keeps its key if it was changed while the dialog was open."""
    open_rekey(window)
    client.change("PATCH", "/v1/peers/phone1", {"description": "lost"})
    window.click("#submit")
    window.says("dialog", "somebody else has changed")
    window.keys(ESCAPE)


def rekey_with_a_long_file(window: Browser, client: Client) -> None:
    """Check that the new private key is shown although no QR code can hold the file."""
    overlay = [*client.get("/v1/tenants/default")["overlay"], *LONG_NETWORKS]
    client.change("PATCH", "/v1/tenants/default", {"overlay": overlay})
    client.change("PATCH", "/v1/peers/phone1", {"exit": False})
    open_rekey(window)
    window.click("#submit")
    window.says("dialog", "too long for a QR code")
    window.says("#file", "PrivateKey = ")
    window.click("#done")


@pytest.mark.guarantee
@qr_codes.needs_decoder
@needs_qr_encoder
def test_a_device_gets_a_config_whose_private_key_stays_in_the_browser(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")

    with opened(window, tmp_path, 0, refusals=(412,)):
        window.go("peers")
        group = {"name": "access", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
        gateway_key = str(PrivateKey.generate().public)
        client.change("POST", "/v1/groups", group | {"gateway_key": gateway_key, "exit": True})
        window.run(DROP_A_RESPONSE + INJECT_POSTUP)
        window.click("#add-device")
        window.type("#name", "phone1")
        window.click("#exit")
        window.click("#submit")
        window.says("dialog", "This server did not answer, so the change")
        window.click("#submit")
        window.says("#file", "AllowedIPs = 0.0.0.0/0, ::/0")
        saved = tmp_path / "phone1.conf"
        downloads = {"behavior": "allow", "downloadPath": str(tmp_path)}
        window.devtools("Browser.setDownloadBehavior", downloads)
        window.click("#download")
        window.until(lambda: saved.exists() and saved.read_text() == window.text("#file"), "saved")
        first = scan(window, client, tmp_path)

        window.click(row("access"))
        window.says("#panel", "252 of 254")
        window.keys(ESCAPE)
        window.choose("#kind", "devices")
        wait_for_rows(window, "phone1,default")
        window.says(row("phone1"), "never connected")
        window.click(row("phone1"))
        window.click("#rekey")
        window.click("#submit")
        assert scan(window, client, tmp_path) != first

        rekey_with_a_long_file(window, client)
        rekey_after_another_change(window, client)

        window.run(WITHOUT_X25519)
        open_rekey(window)
        window.click("#submit")
        window.says("dialog", "This browser cannot make a WireGuard key")
        window.type("#key", str(PrivateKey.generate().public))
        submit_with_a_forged_value(window)
        window.click("#submit")
        window.says("dialog", "lacks the line PrivateKey")


@pytest.mark.drill
@needs_qr_encoder
def test_without_the_qr_encoder_the_dialog_offers_the_file_and_the_next_one_tries_again(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")

    with opened(window, tmp_path, 0):
        window.go("peers")
        group = {"name": "access", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
        gateway_key = str(PrivateKey.generate().public)
        client.change("POST", "/v1/groups", group | {"gateway_key": gateway_key})
        window.devtools("Network.enable", {})
        window.devtools("Network.setBlockedURLs", {"urls": ["*/qrcode-generator.js"]})
        try:
            window.click("#add-device")
            window.type("#name", "phone1")
            window.click("#submit")
            window.says("dialog", "get a code from wgmap device add")
        finally:
            window.devtools("Network.setBlockedURLs", {"urls": []})
        assert window.count("#code") == 0
        window.says("#file", "PrivateKey = ")
        window.says("#download", "Save as phone1.conf")
        window.click("#done")

        window.click(row("phone1"))
        open_rekey(window)
        window.click("#submit")
        window.wait_for("#code")


@pytest.mark.drill
def test_each_dialog_for_a_devices_file_offers_the_choice_of_dns(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")

    def shows_the_file_of(query: str) -> None:
        window.wait_for("#file")
        shown = re.sub("PrivateKey = .*\n", "", window.text("#file"))
        assert shown == client.get(f"/v1/devices/laptop?{query}")["config"]

    with opened(window, tmp_path, 0, refusals=(400,)):
        window.go("peers")
        group = {"name": "access", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
        gateway_key = str(PrivateKey.generate().public)
        client.change("POST", "/v1/groups", group | {"gateway_key": gateway_key})
        window.click("#add-device")
        window.type("#name", "laptop")
        window.type("#dns", "10.66.43.9, 192.168.1.10")
        window.click("#submit")
        shows_the_file_of("dns=10.66.43.9&dns=192.168.1.10")
        window.says("dialog", "192.168.1.10 is outside AllowedIPs")
        window.says("dialog", "forward the domain wgmap to 10.66.128.1")
        window.click("#done")

        window.click(row("laptop"))
        window.click("#rekey")
        window.click("#no-dns")
        window.click("#submit")
        shows_the_file_of("no_dns=true")
        window.click("#done")

        window.click("#show-file")
        shows_the_file_of("")
        window.click("#choose-dns")
        window.type("#dns", "dc.example")
        window.click("#submit")
        window.says("dialog", "DNS servers: 'dc.example'")
        window.fill("#dns", "10.66.43.9")
        window.click("#submit")
        shows_the_file_of("dns=10.66.43.9")


def test_traffic_usage_is_shown_for_a_tenant_and_a_month(window: Browser, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    with opened(window, tmp_path, 0) as server:
        group = {"name": "access", "prefixes": ["10.66.128.0/24"], "address": "192.0.2.100"}
        group["gateway_key"] = str(PrivateKey.generate().public)
        client.change("POST", "/v1/groups", group)
        client.change(
            "POST", "/v1/devices", {"name": "d1", "key": str(PrivateKey.generate().public)}
        )
        server.do("usage")
        window.go("tenants")
        window.click('[data-key="default"]')
        window.says("#usage", "gateway, for devices1.5 KiB in, 3 GiB out")
        window.says("#billable", "3 GiB")
        assert not re.search("other|5 MiB", window.text("#usage"))
        links = window.attributes("#guide, #usage a", "href")
        pages = [urlsplit(link).path.removeprefix("/wgmap/wgmap/blob/main/") for link in links]
        assert [(REPOSITORY / page).is_file() for page in pages] == [True, True]
        window.says("#months", "2026-123 GiB")
        window.go("usage", month="2026-12")
        window.says("tbody", "default3 GiB")
        window.devtools(
            "Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)}
        )
        window.click("#save-csv")
        saved = tmp_path / "usage-2026-12.csv"
        window.until(lambda: saved.exists() and "2026-12,default," in saved.read_text(), "saved")
        window.go("peers")
        window.click(row("d1"))
        window.says("#inspection", "Its gateway did not answer")


def test_a_tenant_adds_its_first_devices_on_a_shared_gateway(
    window: Browser, tmp_path: Path
) -> None:
    gateway = {"name": "edge", "address": "192.0.2.100", "key": str(PrivateKey.generate().public)}
    with ui_server(tmp_path / "admin.sock", 0) as server:
        try:
            server.do("tenants")
            Client(tmp_path / "admin.sock").change("POST", "/v1/gateways", gateway)
            window.open(f"{server.url}/#peers")
            window.type("dialog[open] #token", server.do("token operate 1") + "\ue007")
            for number in (2, 3):  # The second device finds the group that the first has made.
                window.click("#add-device")
                window.type("#name", f"phone{number}")
                window.click("#submit")
                window.says("#file", f"Address = 10.66.255.{number}/32")
                assert "Endpoint = 192.0.2.100:20000" in window.text("#file")
                window.click("#done")
        finally:
            window.open("about:blank")


def test_a_tenants_page_shows_the_routes_of_its_hand_off(window: Browser, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    key = str(PrivateKey.generate().public)
    with opened(window, tmp_path, 0) as server:
        server.do("tenants")
        client.change("POST", "/v1/gateways", {"name": "edge", "address": "192.0.2.9", "key": key})
        client.change("POST", "/v1/placements", {"tenant": "acme", "key": key})
        client.change("PATCH", "/v1/groups/edge?tenant=acme", {"routes": ["10.66.64.0/20"]})
        window.go("fleet", tenant="acme")
        window.says("#handoff", "10.66.64.0/20")


@pytest.mark.guarantee
def test_a_shared_gateways_peers_are_in_no_list_event_or_count(
    window: Browser, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")
    gateway = {"name": "edge", "address": "192.0.2.100", "key": str(PrivateKey.generate().public)}
    phone = {"name": "phone", "tenant": "acme", "key": str(PrivateKey.generate().public)}
    with opened(window, tmp_path, 0) as server:
        server.do("tenants")
        client.change("PATCH", "/v1/tenants/acme", {"domain": "acme.example"})
        client.change("POST", "/v1/gateways", gateway)
        client.change("POST", "/v1/devices", phone)
        client.change("POST", "/v1/peers/cpe-9/suspend?tenant=acme", {})
        server.do("drop edge-1 1")
        server.do("drop phone 1")
        assert len(client.get("/v1/peers?tenant=acme")) == 8, "the API still lists them"

        window.go("fleet", tenant="acme")
        for _ in ("from the stream", "from the list of recent events"):
            window.says('.timeline [data-event="offline"]', "phone last seen 3 hours ago")
            subjects = window.run(EVENT_SUBJECTS)
            assert not [subject for subject in subjects if subject.startswith("edge")]
            window.reload()
        window.says("h1", "0 of 5 peers online")
        window.says(".figures", "0online1offline3never connected1suspended0revoked")
        window.says("#sum", "5 peers: 4 hosts, 1 device and 0 groups.")
        window.says("#tenant-facts", "peers5 of at most")
        window.click("[data-figure=offline]")
        wait_for_rows(window, "phone,acme")
        window.says(row("phone", "acme"), "phone.acme.example")
        window.choose("#state", "any state")
        wait_for_count(window, "5 peers")
        window.choose("#kind", "shared gateways")
        wait_for_rows(window, "edge,acme", "edge-1,acme", "edge-2,acme")

        window.go("tenants")
        window.choose("#order", "most offline")
        window.says('tr:first-child[data-key="acme"] [data-label=Offline]', "1")
        window.go("fleet")
        window.says("h1", "4 of 10 peers online")
        window.go("cluster")
        window.says(".figures", "10peers")


@pytest.mark.guarantee
def test_a_read_only_ui_offers_no_changes(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5, "--read-only"):
        open_berlin(window)
        assert window.attributes("#panel .actions button", "id") == ["contacts", "history"]
        assert not window.count("#invite, #add-device, #add-group, [data-view=tokens]")
        assert window.attributes("nav a", "data-view") == STAFF_VIEWS
        window.go("rules")
        window.says("#policy", "There is no policy")
        assert not window.count("#policy button")


def test_the_sign_in_link_works_once_and_survives_a_reload(window: Browser, tmp_path: Path) -> None:
    socket = tmp_path / "admin.sock"
    with ui_server(socket, 5), proxied(socket) as proxy:
        try:
            window.open(proxy.address)
            window.says("#health", "healthy")
            assert proxy.code not in window.address()
            assert not window.cookies(), "other ports of the host would get them"
            window.reload()
            window.says("#health", "healthy")
            with window.new_tab():
                window.open(proxy.address)
                window.says("dialog[open]", "This link is no longer valid")
                assert not window.count(".figures")
        finally:
            window.open("about:blank")


@pytest.mark.drill
def test_a_new_link_for_the_same_port_works_in_the_old_tab(window: Browser, tmp_path: Path) -> None:
    socket = tmp_path / "admin.sock"
    with ui_server(socket, 5):
        try:
            with proxied(socket) as old:
                window.open(old.address)
                window.says("#health", "healthy")
            with proxied(socket, "--port", str(urlsplit(old.address).port)) as new:
                window.says("dialog[open]", "This link is no longer valid")
                window.open(new.address)
                window.wait_for_no("dialog[open]")  # The old page may still say "healthy".
                window.says("#health", "healthy")
                assert not window.count("dialog[open]")
        finally:
            window.open("about:blank")


@pytest.mark.drill
def test_views_fit_a_phone_screen_without_horizontal_scrolling(tmp_path: Path) -> None:
    with browser(500, 900) as window:
        size = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}
        window.devtools("Emulation.setDeviceMetricsOverride", size)
        with opened(window, tmp_path, 500) as server:
            server.do("tenants")
            apply_policy(tmp_path, f"# {LONG_NAME * 3}\n{POLICY}", tenant="acme")
            window.go("fleet", tenant="acme")
            for view, content in (
                ("fleet", ".figures"),
                ("peers", row(LONG_NAME, "acme")),
                ("audit", "tbody tr"),
                ("rules", "#policy pre"),
            ):
                _assert_fits_a_phone(window, view, content)
            window.go("fleet")
            for view, content in (
                ("tenants", "tbody tr"),
                ("cluster", ".line"),
                ("contacts", "tbody tr"),
            ):
                _assert_fits_a_phone(window, view, content)


def _assert_fits_a_phone(window: Browser, view: str, content: str) -> None:
    window.click(f"nav [data-view={view}]")
    window.wait_for(f"nav [data-view={view}][aria-current]")
    window.wait_for(content)
    assert window.run("return document.querySelector('nav').offsetHeight") < 40, "one line"
    assert window.run("return document.documentElement.scrollWidth") <= 390, view
    cut_off = "return [...document.querySelectorAll('.sheet')].some((e) => e.scrollWidth > 390)"
    assert not window.run(cut_off), view


@pytest.mark.guarantee
def test_over_tls_a_token_is_asked_for(tmp_path: Path) -> None:
    with serving(tmp_path, Role.READ) as api, browser(1280, 900, INSECURE) as window:
        assert wgmap(["--socket", str(tmp_path / "admin.sock"), *ENROL]) == 0
        window.devtools("Network.enable", {})
        window.devtools("Network.setBlockedURLs", {"urls": ["*/dom.js"]})
        window.open(api.url)  # The page reloads, because a script is missing.
        window.devtools("Network.setBlockedURLs", {"urls": []})
        window.type("dialog[open] #token", ESCAPE)  # The dialog reopens.
        window.type("dialog[open] #token", "wrong\ue007")
        window.says("dialog .outcome.bad", "wrong, revoked or expired")
        window.type("dialog[open] #token", api.token + "\ue007")
        window.says("#health", "healthy")
        window.says("#caller", "with the role read")
        window.go("peers")
        window.wait_for(row("a1"))
        assert api.token not in window.address()
        assert api.token not in api.server.output()


def test_a_signed_tenant_shows_missing_proofs_and_refers_to_cli_commands(
    window: Browser, tmp_path: Path
) -> None:
    with opened(window, tmp_path, 50):
        client = Client(tmp_path / "admin.sock")
        client.change("PATCH", "/v1/peers/router-office", {"certificate": "AAAA"})
        window.go("peers")
        for button, command in (
            ("#invite", "invite"),
            ("#add-device", "device"),
            ("#add-group", "group"),
        ):
            window.click(button)
            window.says("#dialog", f"run wgmap {command}")
            window.click("#done")
        search(window, "router-office")
        wait_for_count(window, "1 peer")
        window.click(row("router-office"))
        window.says("#panel", "registered no proof")
        window.click("#edit")
        window.says("#dialog", "run wgmap peer set router-office")
        assert window.count("#name:disabled, #prefixes:disabled, #group:disabled") == 3
        window.type("#description", "second floor")
        window.click("#submit")
        window.says("#panel", "second floor")
