"""The commands `mapping`, `trace`, `doctor` and `ui`, and coloured output."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from wgmap.cli import firewall_check
from wgmap.config import load
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.health import MIN_FREE_BYTES
from wgmap_cluster.cli import doctor_checks
from wgmap_cluster.cli.paging import MAX_PAGE_ROWS
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.runtime.state_dir import make_keys
from wgmap_cluster.state.commands import Note, Revoke

CONFIG = """
[server]
name = "ms1"
state_dir = "{folder}/state"
[control]
insecure_listen = "127.0.0.1:1"
"""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        for number in range(1, 5):
            await cluster.apply(state_machine.enrol(f"a{number}", number, f"10.66.{number}.0/24"))
        await cluster.apply(state_machine.register(1, 1, "10.66.1.0/24"))
        await cluster.apply(state_machine.register(2, 1, "10.66.2.0/24", at="192.0.2.12", data=98))
        await cluster.apply(Revoke("a4", state_machine.ORIGIN))
        await cluster.set_tenant(7)
        yield cluster


async def test_mapping_list_and_show_print_the_registered_mappings(cluster: Cluster) -> None:
    rows = await json_of(cluster, "mapping", "list")
    assert [(row["peer"], row["prefix"]) for row in rows] == [
        ("a1", "10.66.1.0/24"),
        ("a2", "10.66.2.0/24"),
    ]
    assert await json_of(cluster, "mapping", "list", "--search", "192.0.2.12") == rows[1:]
    assert await json_of(cluster, "mapping", "list", "--limit", "1") == rows[:1]
    assert await json_of(cluster, "mapping", "list", "--tenant", "t7") == []
    assert await json_of(cluster, "mapping", "show", "10.66.2.0/24") == rows[1]
    assert (await wgmap(cluster, "mapping", "show", "10.66.2.0/25")).code == 1
    assert (await wgmap(cluster, "mapping", "show", "10.66.2.1/24")).code == 2
    text = (await wgmap(cluster, "mapping", "list")).out
    assert "192.0.2.12:51820" in text


async def test_mapping_list_returns_more_rows_than_one_api_page(cluster: Cluster) -> None:
    row = next(iter(cluster.machine.state.mappings.values()))
    for number in range(MAX_PAGE_ROWS):
        prefix = bytes((32, 10, 9, *number.to_bytes(2)))
        cluster.machine.state.put(replace(row, prefix=prefix))
    assert len(await json_of(cluster, "mapping", "list")) == MAX_PAGE_ROWS + 2
    assert (
        len(await json_of(cluster, "mapping", "list", "--limit", str(MAX_PAGE_ROWS + 1)))
        == MAX_PAGE_ROWS + 1
    )


async def traced(cluster: Cluster, *arguments: str) -> tuple[int, dict[str, bool]]:
    ended = await wgmap(cluster, "trace", *arguments, "--json")
    value = json.loads(ended.out)
    assert value["found"] == (ended.code == 0)
    return ended.code, {step["step"]: step["ok"] for step in value["steps"]}


async def test_a_trace_says_where_a_packet_stops(cluster: Cluster) -> None:
    assert await traced(cluster, "10.66.2.9") == (
        0,
        {"enrolled": True, "mapping": True, "quorum": True},
    )
    assert (await traced(cluster, "10.66.3.1"))[1]["mapping"] is False  # enrolled, not registered
    assert (await traced(cluster, "10.77.0.1"))[1]["enrolled"] is False
    assert (await traced(cluster, "10.66.4.1"))[1]["enrolled"] is False
    revoked = (await wgmap(cluster, "trace", "10.66.4.1")).out
    assert "STOP enrolled: it belonged to a4, now revoked" in revoked
    text = (await wgmap(cluster, "trace", "10.66.2.9")).out
    assert "registered" in text  # the last events of its peer


async def test_a_trace_without_a_quorum_only_warns(cluster: Cluster) -> None:
    cluster.log.quorum = False
    steps = {"enrolled": True, "mapping": True, "quorum": None}
    assert await traced(cluster, "10.66.2.9") == (0, steps)


async def test_a_peer_is_found_by_its_name(cluster: Cluster) -> None:
    by_name = await wgmap(cluster, "trace", "a2", "--json")
    assert json.loads(by_name.out)["peer"] == "a2"
    assert "no peer named" in (await wgmap(cluster, "resolve", "a2", "--tenant", "t7")).err
    assert (await json_of(cluster, "peer", "show", "10.66.2.9"))["name"] == "a2"
    resolved = await wgmap(cluster, "resolve", "a2")
    assert (resolved.code, "a2" in resolved.out) == (0, True)
    assert "no peer named 'a99'" in (await wgmap(cluster, "resolve", "a99")).err


async def test_a_name_may_end_in_the_domain_of_its_tenant(cluster: Cluster) -> None:
    async def tenant_of(name: str, *options: str) -> str:
        ended = await wgmap(cluster, "resolve", name, *options, "--json")
        assert ended.out, ended.err
        tenant: str = json.loads(ended.out)["tenant"]
        return tenant

    assert await tenant_of("a2.wgmap") == "default"
    assert "no peer named" in (await wgmap(cluster, "resolve", "a2.example.net")).err
    await cluster.apply(state_machine.enrol("a2", 9, "10.66.9.0/24", tenant=7))
    long_domain = f"{60 * 'x'}.example.net"
    await json_of(cluster, "tenant", "set", "default", "--domain", "example.net")
    await json_of(cluster, "tenant", "set", "t7", "--domain", long_domain)
    assert await tenant_of("a2.example.net") == "default"
    assert await tenant_of(f"a2.{long_domain}") == "t7"
    await json_of(cluster, "tenant", "set", "t7", "--domain", "example.net")
    assert "give --tenant" in (await wgmap(cluster, "resolve", "a2.example.net")).err
    assert await tenant_of("a2.example.net", "--tenant", "t7") == "t7"


async def test_trace_finds_an_addresses_owner_among_many_similar_peers(cluster: Cluster) -> None:
    await cluster.apply(state_machine.enrol("a0", 10, "10.66.0.0/16"))
    await cluster.apply(state_machine.enrol("10.66.3.1", 11, "10.66.9.0/24"))
    for number in range(20, 32):
        await cluster.apply(state_machine.enrol(f"a1-{number}", number, "10.66.5.1/32"))
        await cluster.apply(Revoke(f"a1-{number}", state_machine.ORIGIN))
    await cluster.apply(state_machine.enrol("a5", 12, "10.66.5.1/32"))
    for eid, owner in (("10.66.3.1", "a3"), ("10.66.5.1", "a5")):
        text = (await wgmap(cluster, "trace", eid)).out
        assert f"ok   enrolled: {owner}, never seen" in text


async def test_trace_from_a_peer_shows_the_lookup_and_notification_steps(cluster: Cluster) -> None:
    before = {"source": True, "enrolled": True, "mapping": True, "quorum": True}
    assert await traced(cluster, "10.66.2.9", "--from", "a1") == (
        0,
        before | {"lookup": None, "notification": None},
    )
    cluster.responders.tell(1, 2, 7.0)
    cluster.responders.tell(2, 1, 7.0, "pending")
    assert (await traced(cluster, "10.66.2.9", "--from", "a1"))[1] == (
        before | {"lookup": True, "notification": None}
    )
    text = (await wgmap(cluster, "trace", "10.66.2.9", "--from", "a1")).out
    assert re.search(r"ok   lookup: a1 was notified about a2 by ms1 \d+\.\d s ago", text)
    assert re.search(r"\?    notification: a2 was notified about a1 by ms1 \d+\.\d s ago", text)
    assert "not acknowledged yet (no response from ms2, ms3)" in text


async def test_trace_from_a_peer_fails_at_a_bad_source_or_a_timed_out_notification(
    cluster: Cluster,
) -> None:
    cluster.responders.tell(1, 2, 1.0)
    cluster.responders.tell(2, 1, 1.0, "timed_out")
    code, steps = await traced(cluster, "10.66.2.9", "--from", "a1")
    assert (code, steps["lookup"], steps["notification"]) == (1, True, False)
    for source in ("a3", "a4"):  # not registered, and revoked
        assert (await traced(cluster, "10.66.2.9", "--from", source))[1]["source"] is False
    elsewhere = await traced(cluster, "10.66.2.9", "--from", "a1", "--tenant", "t7")
    assert elsewhere[1]["source"] is False
    ended = await wgmap(cluster, "trace", "10.66.2.9", "--from", "nobody")
    assert (ended.code, "no peer named 'nobody'" in ended.err) == (1, True)


async def test_trace_from_an_agents_socket_includes_the_agents_own_steps(
    cluster: Cluster, tmp_path: Path
) -> None:
    step = {"step": "tunnel", "ok": False, "detail": "no handshake yet"}
    answer = {"eid": "10.66.2.9", "found": False, "steps": [step], "servers": []}

    async def answers(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert json.loads(await reader.readline()) == {"op": "trace", "eid": "10.66.2.9"}
        writer.write(json.dumps({"ok": answer}).encode() + b"\n")
        writer.close()

    async with await asyncio.start_unix_server(answers, tmp_path / "agent.sock"):
        ended = await wgmap(cluster, "trace", "10.66.2.9", "--from", str(tmp_path / "agent.sock"))
        assert (ended.code, "STOP tunnel: no handshake yet" in ended.out) == (1, True)
    ended = await wgmap(cluster, "trace", "10.66.2.9", "--from", str(tmp_path / "none"))
    assert (ended.code, "wgmap-agent trace" in ended.err) == (1, True)


async def findings(cluster: Cluster | None, *arguments: str) -> tuple[int, dict[str, Any]]:
    ended = await wgmap(cluster, "doctor", "--json", *arguments)
    found = {each["check"]: each for each in json.loads(ended.out)}
    assert all(each["verdict"] == "ok" or each["advice"] for each in found.values())
    return ended.code, found


async def test_doctor_reports_an_unreachable_server_and_a_missing_leader(cluster: Cluster) -> None:
    _, found = await findings(cluster)
    assert found["quorum"]["verdict"] == "ok"
    assert {"versions", "clock", "WireGuard", "TUN", "version"} <= set(found)
    cluster.log.lose("ms3")
    code, found = await findings(cluster)
    assert found["quorum"]["verdict"] == "fail"
    assert "ms3 is unreachable" in found["quorum"]["detail"]
    assert code == 1
    cluster.log.leader = None
    assert "no leader" in (await findings(cluster))[1]["quorum"]["detail"]


async def test_a_cloned_host_causes_a_warning_that_other_tenants_do_not_see(
    cluster: Cluster,
) -> None:
    assert "cloned" not in (await wgmap(cluster, "status")).out
    await cluster.apply(
        Note(
            "cloned",
            "a2",
            "two hosts have its keys: 192.0.2.12",
            state_machine.ORIGIN,
            DEFAULT_TENANT,
        )
    )
    ended = await wgmap(cluster, "status", "--check")
    assert ended.code == 0
    assert "warning: a2 is cloned; two hosts have its keys: 192.0.2.12" in ended.out
    assert [len(cluster.api.fleet_summary.summarize(TenantId(n))["warnings"]) for n in (0, 7)] == [
        1,
        0,
    ]


async def test_doctor_reports_faults_in_a_servers_config_state_and_interfaces(
    tmp_path: Path,
) -> None:
    config = tmp_path / "server.toml"
    config.write_text(CONFIG.format(folder=tmp_path))
    asked = ("--config", str(config), "--socket", str(tmp_path / "none.sock"))
    code, found = await findings(None, *asked)
    assert (code, found["state"]["verdict"], found["admin socket"]["verdict"]) == (
        1,
        "fail",
        "fail",
    )
    make_keys(tmp_path / "state")
    (tmp_path / "state").chmod(0o755)
    _, found = await findings(None, *asked)
    assert "open to others" in found["state"]["detail"]
    config.write_text(CONFIG.format(folder=tmp_path).partition("[control]")[0])
    (tmp_path / "state" / "control.key").chmod(0o640)
    (tmp_path / "state").chmod(0o700)
    _, found = await findings(None, *asked)
    assert "is new or was wiped" in found["state"]["detail"]
    (tmp_path / "state" / "membership.json").touch()
    _, found = await findings(None, *asked)
    assert found["state"]["verdict"] == "ok"
    assert found["control.key"]["verdict"] == "fail"
    assert found["wgm-ctl"]["verdict"] == "fail"
    config.write_text('[server]\nname = "a"\nstate_dir = "/x"\nnaem = 1\n')
    assert "naem" in (await findings(None, *asked))[1]["configuration"]["detail"]


@pytest.mark.parametrize(
    ("free_bytes", "verdict"), [(MIN_FREE_BYTES, "ok"), (MIN_FREE_BYTES - 1, "fail")]
)
async def test_doctor_uses_the_same_free_disk_threshold_as_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, verdict: str
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    config = tmp_path / "server.toml"
    config.write_text(CONFIG.format(folder=tmp_path))
    _, found = await findings(None, "--config", str(config), "--socket", str(tmp_path / "none"))
    assert found["disk"]["verdict"] == verdict


async def test_wg_color_mode_colours_the_output_and_wg_hide_keys_hides_keys(
    cluster: Cluster,
) -> None:
    show = ("peer", "show", "a1")
    key = str(PublicKey(state_machine.key(1)))
    plain = await wgmap(cluster, *show)
    assert key in plain.out
    assert "\033" not in plain.out  # The output is not a terminal.
    coloured = await wgmap(cluster, *show, WG_COLOR_MODE="always")
    assert re.sub("\033\\[[0-9;]*m", "", coloured.out) == plain.out != coloured.out
    hidden = await wgmap(cluster, *show, WG_HIDE_KEYS="always")
    assert key not in hidden.out
    assert "(hidden)" in hidden.out


@pytest.mark.slow
def test_the_web_ui_proxy_requires_the_single_use_code_from_the_printed_link(
    tmp_path: Path,
) -> None:
    from support.processes.ui_proxy import opened  # noqa: PLC0415

    with opened(tmp_path) as proxy:
        code = {"Authorization": f"Bearer {proxy.code}"}
        assert proxy.get("/v1/status")[0] == 401
        assert proxy.get("/v1/status", code)[0] == 401, "the link itself is no token"
        for guess in ("", "x" * 43, "é"):
            assert proxy.ask("POST", "/session", {"Authorization": f"Bearer {guess}"})[0] == 401
        assert proxy.ask("POST", "/session", {**code, "Origin": "http://evil.example"})[0] == 403
        own = {"Authorization": f"Bearer {proxy.sign_in()}"}  # guesses have not used the code up
        assert proxy.get("/v1/status", own)[0] == 200
        assert proxy.ask("POST", "/session", code)[0] == 401  # The code is single-use.
        assert proxy.get("/v1/status", {**own, "Host": "evil.example"})[0] == 403
        assert proxy.get("/v1/status", {**own, "Origin": "http://evil.example"})[0] == 403
        assert proxy.get("/v1/backup", {**own, "Wgmap-Role": "admin"})[0] == 403


@pytest.mark.parametrize(("listen", "count"), [("[::]:9342", 1), ("127.0.0.1:9342", 0), ("/m", 0)])
def test_doctor_probes_the_metrics_port_unless_it_listens_on_loopback(
    tmp_path: Path, listen: str, count: int
) -> None:
    path = tmp_path / "server.toml"
    path.write_text(CONFIG.format(folder=tmp_path) + f'[metrics]\nlisten = "{listen}"')
    own = Mock(endpoints=(), control_address="fd77::1", mesh_address="fd78::1")
    openings = doctor_checks._openings(load(path, ServerConfig), own, [])
    drops = [firewall_check._describe_drop(each) for each in openings if each.label == "TCP 9342"]
    assert len(drops) == count
    assert all("ufw allow from ADDRESS" in str(drop.advice) for drop in drops)
