"""The basic `wgmap` commands and global options, against a real admin socket."""

import asyncio
import ipaddress
import json
import os
import stat
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders import state_machine
from support.builders.admin_cluster import STALENESS_S, WGMAP, Cluster, json_of, serving, wgmap
from support.builders.state_machine import revision
from wgmap import __version__
from wgmap.config import parse
from wgmap.identifiers import PeerNumber
from wgmap.wg.keys import PublicKey
from wgmap_agent.config import IdentityFile

KEY = str(PublicKey(state_machine.key(1)))
ADD = ("peer", "add", "a1", "--prefix", "10.66.1.1/32", "--prefix", "fd66::1/128")
ADD_KEY = (*ADD, "--control-key", KEY)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        yield cluster


# ------------------------------------------------------------------------------------ peer add


async def test_peer_add_prints_an_identity_file_that_the_agent_accepts(cluster: Cluster) -> None:
    ended = await wgmap(cluster, *ADD_KEY)
    assert (ended.code, ended.err) == (0, "")

    config = parse(ended.out, IdentityFile, "printed")
    assert config.agent.name == "a1"
    assert [str(prefix) for prefix in config.agent.prefixes] == ["10.66.1.1/32", "fd66::1/128"]
    assert [str(prefix) for prefix in config.agent.overlay] == ["10.66.0.0/16", "fd66::/64"]
    assert config.control.prefix == state_machine.CONTROL
    assert [server.name for server in config.server] == ["ms1", "ms2", "ms3"]
    row = state_machine.server(2)
    server = config.server[1]
    assert server.control_key == row.control_key
    assert str(server.endpoint) == "192.0.2.2:51822"
    assert server.control_address.packed == row.control_address
    assert "# " in ended.out


async def test_peer_outside_the_overlay_is_refused(cluster: Cluster) -> None:
    ended = await wgmap(
        cluster, "peer", "add", "a1", "--prefix", "10.9.0.0/24", "--control-key", KEY
    )
    assert (ended.code, "wgmap tenant set default --overlay" in ended.err) == (2, True)


async def test_a_repeated_peer_add_prints_the_same_output(cluster: Cluster) -> None:
    assert await wgmap(cluster, *ADD_KEY) == await wgmap(cluster, *ADD_KEY)


async def test_peer_add_with_json_returns_the_peer_and_its_identity_file(cluster: Cluster) -> None:
    await cluster.set_tenant(7)
    added = await json_of(cluster, *ADD_KEY, "--tenant", "t7")
    assert (added["name"], added["tenant"], added["control_key"]) == ("a1", "t7", KEY)
    assert parse(added["config"], IdentityFile, "printed").agent.instance_id == 7
    assert "/var/lib/wgmap-agent/identity.toml" in added["config"], "where the package has it"


async def test_a_plain_lisp_client_is_enrolled_and_its_secret_is_not_shown(
    cluster: Cluster,
) -> None:
    client = ("peer", "add", "x1", "--prefix", "10.66.9.0/24", "--control-address", "192.0.2.99")
    lisp = ("--lisp-key", "hush", "--lisp-auth", "sha1", "--allowed-endpoint", "192.0.2.0/24")
    ended = await wgmap(cluster, *client, *lisp)
    assert ended.code == 0
    assert all(line.startswith("#") for line in ended.out.splitlines())
    assert "hush" not in ended.out

    row = cluster.machine.state.peers[PeerNumber(1)]
    assert (row.spec.lisp_key, row.spec.lisp_auth, row.control_key) == (b"hush", 1, b"")
    assert row.spec.allowed_endpoints == (state_machine.prefix("192.0.2.0/24"),)
    (shown,) = await json_of(cluster, "peer", "list")
    assert (shown["control_key"], shown["control_address"]) == (None, "192.0.2.99")
    detail = await wgmap(cluster, "peer", "show", "x1", "--json")
    assert json.loads(detail.out)["lisp_auth"] == "sha1"
    assert "hush" not in detail.out


async def test_lisp_authentication_defaults_to_sha256(cluster: Cluster) -> None:
    client = ("peer", "add", "x1", "--prefix", "10.66.9.0/24", "--control-address", "192.0.2.99")
    await wgmap(cluster, *client, "--lisp-key", "hush")
    assert cluster.machine.state.peers[PeerNumber(1)].spec.lisp_auth == 2


@pytest.mark.parametrize(
    "arguments",
    [
        ADD,  # neither key nor address
        (*ADD_KEY, "--control-address", "::1"),
        ("peer", "add", "a1", "--control-key", KEY),
        ("peer", "add", "--prefix", "10.0.0.0/8", "--control-key", KEY),
        (*ADD, "--control-key", "short"),
        (*ADD_KEY, "--tenant", "X"),
        (*ADD_KEY, "--lisp-key", ""),
        (*ADD_KEY, "--frobnicate"),
        ("peer", "show", ""),
        ("peer", "revoke", ""),
        ("peer", "set", "", "--limit", "1"),
        ("peer", "set", "a1"),
        ("peer", "show", "m\udcfcller"),
        ("server", "remove", ""),
        ("resolve", "fe80::1%lo"),
        ("resolve", "10.66.1.1/16"),
        ("peer",),
        ("server",),
        (),
        ("peer", "show"),
        ("resolve",),
        ("--socket",),
    ],
    ids=" ".join,
)
async def test_usage_errors_exit_with_2(cluster: Cluster, arguments: tuple[str, ...]) -> None:
    ended = await wgmap(cluster, *arguments)
    assert (ended.code, ended.out) == (2, "")
    assert "wgmap" in ended.err
    assert "Traceback" not in ended.err
    assert not cluster.machine.state.peers


async def test_conflicts_and_unknown_names_exit_with_1(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    taken = (*ADD, "--control-key", str(PublicKey(state_machine.key(2))))
    for arguments in (
        taken,
        ("peer", "show", "a9"),
        ("peer", "revoke", "a9"),
    ):
        ended = await wgmap(cluster, *arguments)
        assert (ended.code, ended.out, ended.err.count("\n")) == (1, "", 1), arguments
    assert (await wgmap(cluster, "peer", "show", "a/9?x=1")).code == 2, "that is no name"


# -------------------------------------------------------------------- list, show, revoke


async def test_peer_list_prints_the_peers_as_json_and_as_a_table(cluster: Cluster) -> None:
    assert await json_of(cluster, "peer", "list") == []
    await wgmap(cluster, *ADD_KEY)
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))

    assert await json_of(cluster, "peer", "list") == [
        {
            "name": "a1",
            "tenant": "default",
            "control_key": KEY,
            "control_address": str(
                ipaddress.ip_address(state_machine.address_of(state_machine.key(1)))
            ),
            "prefixes": ["10.66.1.1/32", "fd66::1/128"],
            "allowed_endpoints": [],
            "registered": True,
            "last_seen": None,
            "limit": 64,
            "tags": [],
            "description": "",
            "signed": False,
            "certificate": None,
            "signing_problem": None,
            "revision": revision(1),
            "dns_name": "a1.wgmap",
            "status": "never_connected",
            "revoked": False,
            "ephemeral": False,
            "state": "registered",
            "suspended": False,
            "locked": False,
            "online": None,
            "kind": "host",
            "group": None,
            "exit": False,
            "device_key": None,
            "connection": "direct",
            "version": None,
            "until": None,
            "ended": False,
            "owner": None,
            "unlocked_until": None,
            "unlocked_from": None,
        }
    ]
    head, row = (await wgmap(cluster, "peer", "list")).out.splitlines()
    titles = "NAME TENANT STATE ONLINE SEEN CONNECTION VERSION KIND PREFIXES TAGS"
    assert " ".join(head.split()) == titles
    assert row.startswith("a1 ")
    assert "registered" in row


async def test_peer_show_prints_the_peers_key_and_endpoints(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))

    shown = await json_of(cluster, "peer", "show", "a1")
    assert shown["mappings"][0]["endpoints"] == [
        {"address": "192.0.2.11", "port": 51820, "priority": 1, "weight": 100}
    ]
    text = (await wgmap(cluster, "peer", "show", "a1")).out
    assert "192.0.2.11:51820" in text
    assert KEY in text


async def test_a_revocation_confirmed_by_all_servers_exits_with_0(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    ended = await wgmap(cluster, "peer", "revoke", "a1")
    assert (ended.code, ended.err) == (0, "")
    assert "ms1, ms2, ms3" in ended.out
    (peer,) = await json_of(cluster, "peer", "list")
    assert (peer["revoked"], peer["registered"]) == (True, False)


async def test_a_revocation_that_a_server_has_not_confirmed_exits_with_3(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    cluster.log.lose("ms3")
    ended = await wgmap(cluster, "peer", "revoke", "a1", "--json")
    assert ended.code == 3
    revoked = json.loads(ended.out)
    assert revoked.pop("duration_s") >= 2 * STALENESS_S
    assert revoked == {
        "name": "a1",
        "changed": True,
        "confirmed": ["ms1", "ms2"],
        "unconfirmed": ["ms3"],
        "unconfirmed_hosts": None,
        "warnings": [],
    }
    assert "ms3" in ended.err


# ------------------------------------------------------------------- status and resolve


def server(*values: object) -> dict[str, object]:
    fields = ("name", "state", "applied_index", "authoritative", "reachable_agents", "version")
    return dict(zip(fields, values, strict=True), backup_age_s=None)


async def test_status_check_fails_unless_the_cluster_is_healthy(cluster: Cluster) -> None:
    assert (await wgmap(cluster, "status", "--check")).code == 0
    cluster.log.lose("ms3")
    checked = await wgmap(cluster, "status", "--check")
    assert checked.code == 1
    assert checked.out.startswith("degraded: ")
    assert (await wgmap(cluster, "status")).code == 0


async def test_status_reports_an_unreachable_server_as_degraded_with_advice(
    cluster: Cluster,
) -> None:
    cluster.log.lose("ms3")
    health = {
        "state": "degraded",
        "text": "ms3 is unreachable; cluster tolerates no further failure",
        "advice": "run wgmap doctor on ms3, or replace it",
    }
    status = await json_of(cluster, "status")
    assert status["problems"][0].pop("since_s") >= 0
    assert status == {
        "health": health,
        "problems": [{"what": "ms3 is unreachable", "fix": health["advice"]}],
        "server": "ms1",
        "leader": "ms1",
        "engine": "embedded",
        "term": 3,
        "cluster_id": (b"c" * 16).hex(),
        "servers": [
            server("ms1", "leader", 1, True, 4, __version__),
            server("ms2", "follower", 1, True, 0, __version__),
            server("ms3", "unreachable", None, None, None, None),
        ],
        "warnings": [],
        "peers": 0,
        "online": 0,
        "signed": 0,
        "devices": 0,
        "suspended": 0,
        "revoked": 0,
        "last_revocation": 0,
        "format_version": 3,
        "newest_format_version": 3,
        "mappings": 0,
        "restoring": False,
    }
    lines = (await wgmap(cluster, "status")).out.splitlines()
    assert lines[-1].split() == ["ms3", "unreachable", *"-----"]
    assert lines[0] == f"degraded: {health['text']}. Next: {health['advice']}"


async def test_resolve_prints_the_mapping_of_a_registered_address(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))

    assert await json_of(cluster, "resolve", "10.66.1.1") == {
        "tenant": "default",
        "eid": "10.66.1.1",
        "found": True,
        "authoritative": True,
        "version": 1,
        "ttl_s": 3600,
        "key": str(PublicKey(state_machine.key(99))),
        "endpoints": [{"address": "192.0.2.11", "port": 51820, "priority": 1, "weight": 100}],
    }
    text = (await wgmap(cluster, "resolve", "10.66.1.1")).out
    assert "192.0.2.11:51820" in text
    assert "a1" in text


async def test_resolving_an_address_without_a_mapping_exits_with_1(cluster: Cluster) -> None:
    await cluster.set_tenant(3)
    ended = await wgmap(cluster, "resolve", "fd66::9", "--tenant", "t3", "--json")
    assert ended.code == 1
    assert json.loads(ended.out) == {
        "tenant": "t3",
        "eid": "fd66::9",
        "found": False,
        "authoritative": True,
        "version": None,
        "ttl_s": None,
        "key": None,
        "endpoints": [],
    }


async def test_lisp_auth_is_rejected_for_a_peer_without_a_lisp_key(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    refused = await wgmap(cluster, "peer", "set", "a1", "--lisp-auth", "sha1")
    assert (refused.code, refused.out) == (2, "")
    assert "no LISP key" in refused.err
    assert cluster.machine.state.peers[PeerNumber(1)].revision == revision(1)


async def test_a_lisp_key_set_later_defaults_to_sha256_and_keeps_a_chosen_algorithm(
    cluster: Cluster,
) -> None:
    await wgmap(cluster, *ADD_KEY)
    view = await json_of(cluster, "peer", "set", "a1", "--lisp-key", "hush")
    assert view["lisp_auth"] == "sha256"
    assert (await json_of(cluster, "peer", "show", "a1"))["lisp_auth"] == "sha256"
    await json_of(cluster, "peer", "set", "a1", "--lisp-auth", "sha1")
    view = await json_of(cluster, "peer", "set", "a1", "--lisp-key", "psst")
    assert view["lisp_auth"] == "sha1", "as it is"


async def test_a_write_error_on_stdout_prints_one_error_line_and_exits_with_1(
    cluster: Cluster,
) -> None:
    full = os.open("/dev/full", os.O_WRONLY)
    try:
        process = await asyncio.create_subprocess_exec(
            WGMAP,
            "--socket",
            cluster.socket,
            "status",
            stdout=full,
            stderr=asyncio.subprocess.PIPE,
        )
        _, err = await process.communicate()
    finally:
        os.close(full)
    assert (process.returncode, err) == (1, b"wgmap: No space left on device\n")


async def test_resolve_without_a_quorum_warns(cluster: Cluster) -> None:
    await wgmap(cluster, *ADD_KEY)
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))
    cluster.log.quorum = False

    ended = await wgmap(cluster, "resolve", "10.66.1.1", "--json")
    assert ended.code == 0
    assert json.loads(ended.out)["authoritative"] is False
    assert "out of date" in ended.err


# --------------------------------------------------------------------- options and the socket


@pytest.mark.parametrize("place", range(3))
async def test_the_socket_and_json_options_work_at_any_position(
    cluster: Cluster, place: int
) -> None:
    arguments = ["peer", "list"]
    arguments[place:place] = ["--json", "--socket", str(cluster.socket)]
    ended = await wgmap(None, *arguments)
    assert (ended.code, ended.out, ended.err) == (0, "[]\n", "")


async def test_socket_option_wins_over_the_environment(cluster: Cluster, tmp_path: Path) -> None:
    ended = await wgmap(cluster, "--socket", str(tmp_path / "none.sock"), "status")
    assert ended.code == 1
    assert "none.sock" in ended.err


async def test_an_unreachable_admin_socket_prints_one_error_line_and_exits_with_1(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").touch()
    for name in ("none.sock", "file", "x" * 200):
        ended = await wgmap(None, "status", "--socket", str(tmp_path / name))
        assert (ended.code, ended.out, ended.err.count("\n")) == (1, "", 1)
        assert ("no map server runs here" in ended.err) == (len(name) < 200), "and what to do"


async def test_a_change_without_a_quorum_exits_with_1(cluster: Cluster) -> None:
    cluster.log.loses_answers = True
    ended = await wgmap(cluster, *ADD_KEY)
    assert ended.code == 1
    assert "try again" in ended.err


def test_the_wgmap_command_is_installed_as_an_executable() -> None:
    mode = Path(sys.executable).with_name("wgmap").stat().st_mode
    assert mode & stat.S_IXUSR
