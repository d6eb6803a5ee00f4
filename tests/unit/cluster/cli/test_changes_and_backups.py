"""The commands `peer set`, `peer import`, `audit`, `tenant`, `events`, `backup`, `restore`."""

import asyncio
import json
import tomllib
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import WGMAP, Cluster, Ended, json_of, serving, wgmap
from support.builders.state_machine import revision
from support.waiting import TIMEOUT_S
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.admin import backup, tokens
from wgmap_cluster.admin.api.tenants import TenantChange
from wgmap_cluster.cli import backup_file
from wgmap_cluster.state.commands import CreateToken, Note, Origin
from wgmap_cluster.state.rows import Role

KEY = str(PublicKey(state_machine.key(1)))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
        await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32", "fd66::1/128"))
        yield cluster


def check_refused(ended: Ended, code: int, text: str) -> None:
    assert (ended.code, ended.out) == (code, ""), ended
    assert text in ended.err
    assert "Traceback" not in ended.err


# ------------------------------------------------------------------------------------ peer set


async def test_set_prints_only_the_settings_that_were_given(cluster: Cluster) -> None:
    async def printed(*options: str) -> str:
        return (await wgmap(cluster, "peer", "set", "a1", *options)).out

    tags = "--add-tag", "db", "--add-tag", "env=prod"
    assert await printed(*tags) == "a1 is updated\ntags:  db env=prod\n"
    assert await printed(*tags) == "a1 is unchanged\ntags:  db env=prod\n"
    assert await printed("--description", "") == "a1 is unchanged\n"
    endpoints = await printed("--allowed-endpoint", "198.51.100.0/24")
    assert endpoints == "a1 is updated\nendpoints allowed:  198.51.100.0/24\n"


async def test_peer_set_changes_only_the_given_settings(cluster: Cluster) -> None:
    view = await json_of(
        cluster,
        "peer",
        "set",
        "a1",
        "--prefix",
        "fd66::1/128",
        "--name",
        "b1",
        "--limit",
        "4",
        "--allowed-endpoint",
        "192.0.2.0/24",
    )
    assert (view["name"], view["prefixes"], view["limit"]) == ("b1", ["fd66::1/128"], 4)
    assert (view["revision"], view["changed"]) == (revision(2), True)
    assert [each["prefix"] for each in view["mappings"]] == ["fd66::1/128"]
    again = await json_of(
        cluster, "peer", "set", "b1", "--no-allowed-endpoints", f"--if-match={revision(2)}"
    )
    assert (again["allowed_endpoints"], again["control_key"]) == ([], KEY)
    ended = await wgmap(cluster, "peer", "set", "b1", "--limit", "9", f"--if-match={revision(2)}")
    check_refused(ended, 1, f"revision {revision(3)}")


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("a1",), 2, "nothing to change"),
        (("a1", "--if-match", "1"), 2, "nothing to change"),
        (("a1", "--no-allowed-endpoints", "--allowed-endpoint", "192.0.2.0/24"), 2, "combined"),
        (("a1", "--lisp-key", "hush", "--lisp-key-file", "-"), 2, "not both"),
        (("a1", "--limit", "65"), 2, "--limit: "),
        (("a1", "--prefix", "224.0.0.0/8"), 2, "not unicast"),
        (("a1", "--control-key", "x"), 2, "--control-key: "),
        (("a1", "--limit", "1"), 1, "limit is 1"),
        (("a1", "--limit", "5", "--if-match", "0"), 1, f"revision {revision(1)}"),
        (("a9", "--limit", "1"), 1, "a9"),
    ],
)
async def test_an_invalid_peer_set_is_rejected_and_leaves_the_peer_unchanged(
    cluster: Cluster, arguments: tuple[str, ...], code: int, text: str
) -> None:
    check_refused(await wgmap(cluster, "peer", "set", *arguments), code, text)
    assert cluster.machine.state.peers[PeerNumber(1)].revision == revision(1)


# --------------------------------------------------------------------------------- peer import


@pytest.fixture
async def tenant_of_lines(cluster: Cluster) -> None:
    """Create the tenant to which the peers from ``lines`` belong."""
    await cluster.set_tenant(5, "10.0.0.0/8", "2001:db8::/32")


def lines(count: int, first: int = 0) -> list[dict[str, object]]:
    return [
        {
            "name": f"p{number:05}",
            "control_key": str(PublicKey(number.to_bytes(4) + 28 * b"k")),
            "prefixes": [f"10.{64 + (number >> 16)}.{number >> 8 & 255}.{number & 255}/32"],
            "tenant": "t5",
        }
        for number in range(first, first + count)
    ]


def write(path: Path, peers: list[dict[str, object]]) -> str:
    path.write_text("# from the inventory\n\n" + "".join(json.dumps(p) + "\n" for p in peers))
    return str(path)


@pytest.mark.drill
@pytest.mark.usefixtures("tenant_of_lines")
async def test_importing_10000_peers_is_batched_and_idempotent(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = write(tmp_path / "peers.jsonl", lines(10_000))
    await json_of(cluster, "tenant", "set", "t5", "--max-peers", "10000")
    before = cluster.log.index
    first = await json_of(cluster, "peer", "import", file)
    assert (first["enrolled"], first["unchanged"]) == (10_000, 0)
    assert cluster.log.index - before == 50, "commands"
    assert len(cluster.machine.state.peers) == 10_001
    second = await json_of(cluster, "peer", "import", file)
    assert (second["enrolled"], second["unchanged"]) == (0, 10_000)


BAD_LINES: dict[str, tuple[object, int, str]] = {
    "no JSON": ("{", 2, "line 5"),
    "an array": ([], 2, "line 5"),
    "unknown field": ({**lines(1, 900)[0], "prefix": []}, 2, "line 5: prefix: unknown key"),
    "name twice": (lines(1)[0], 2, "line 5: name: p00000 is in line 3 already"),
    "key twice": ({**lines(1)[0], "name": "other"}, 2, "= is in line 3 already"),
    "reserved": ({**lines(1, 900)[0], "prefixes": ["::/0"]}, 2, "line 5: the prefix cannot"),
}


@pytest.mark.parametrize(("bad", "code", "text"), BAD_LINES.values(), ids=BAD_LINES)
@pytest.mark.usefixtures("tenant_of_lines")
async def test_import_names_an_invalid_line_and_enrols_no_peer(
    cluster: Cluster, tmp_path: Path, bad: object, code: int, text: str
) -> None:
    path = tmp_path / "peers.jsonl"
    write(path, lines(2))
    with path.open("a") as file:
        file.write((bad if isinstance(bad, str) else json.dumps(bad)) + "\n")
        file.write(json.dumps(lines(1, 7)[0]) + "\n")
    check_refused(await wgmap(cluster, "peer", "import", str(path)), code, text)
    assert len(cluster.machine.state.peers) == 1


@pytest.mark.usefixtures("tenant_of_lines")
async def test_import_checks_all_batches_before_it_enrols_the_first(
    cluster: Cluster, tmp_path: Path
) -> None:
    peers = lines(450)
    await json_of(cluster, "peer", "import", write(tmp_path / "first.jsonl", lines(1, 900)))
    peers[420]["prefixes"] = lines(1, 900)[0]["prefixes"]
    file = write(tmp_path / "peers.jsonl", peers)
    ended = await wgmap(cluster, "peer", "import", file)
    check_refused(ended, 1, "line 423: the prefix is another peer's")
    assert "nothing was imported" in ended.err
    assert len(cluster.machine.state.peers) == 2


@pytest.mark.usefixtures("tenant_of_lines")
async def test_import_batches_of_maximum_size_peers_stay_within_the_size_limits(
    cluster: Cluster, tmp_path: Path
) -> None:
    peers: list[dict[str, object]] = []
    for peer in lines(60):
        number = len(peers)
        prefixes = [f"2001:db8:{number:x}:{n:x}::/64" for n in range(64)]
        allow = [f"{n + 1}.0.0.0/8" for n in range(64)]
        peers.append({**peer, "prefixes": prefixes, "allowed_endpoints": allow})
    file = write(tmp_path / "peers.jsonl", peers)
    assert (await json_of(cluster, "peer", "import", file))["enrolled"] == 60


@pytest.mark.usefixtures("tenant_of_lines")
async def test_import_batches_of_compact_json_lines_stay_within_the_size_limits(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The client must not re-encode the lines, because batches are sized by line length."""
    file = tmp_path / "peers.jsonl"
    allow = [f"{n + 101}.100.100.0/24" for n in range(64)]
    peers = ({**peer, "allowed_endpoints": allow} for peer in lines(200))
    file.write_text("".join(json.dumps(peer, separators=(",", ":")) + "\n" for peer in peers))
    assert (await json_of(cluster, "peer", "import", str(file)))["enrolled"] == 200


async def test_importing_a_missing_file_exits_with_2(cluster: Cluster, tmp_path: Path) -> None:
    ended = await wgmap(cluster, "peer", "import", str(tmp_path / "none"))
    check_refused(ended, 2, "none: No such file")


# ------------------------------------------------------------------------ audit and tenants


async def test_audit_lists_the_latest_entries_or_those_after_a_number(cluster: Cluster) -> None:
    await wgmap(cluster, "peer", "set", "a1", "--limit", "5")
    await wgmap(cluster, "peer", "revoke", "a1")
    rows = await json_of(cluster, "audit")
    assert [(row["number"], row["action"], row["subject"]) for row in rows[1:]] == [
        (2, "enrol", "a1"),
        (3, "set", "a1"),
        (4, "revoke", "a1"),
    ]
    assert rows[2]["server"] == "ms1"
    assert rows[2]["detail"] == "limit 5 (was default)"
    assert [row["number"] for row in await json_of(cluster, "audit", "--limit", "1")] == [4]
    assert [row["number"] for row in await json_of(cluster, "audit", "--since", "3")] == [4]
    since = await json_of(cluster, "audit", "--since", "1", "--limit", "2")
    assert [row["number"] for row in since] == [2, 3]
    assert await json_of(cluster, "audit", "--since", "99") == []
    assert "limit 5" in (await wgmap(cluster, "audit")).out


async def test_audit_filters_by_time_and_by_tenant(cluster: Cluster) -> None:
    now = datetime.now(UTC)
    await cluster.set_tenant(7)
    for row in list(cluster.machine.state.audit.values()):  # Their fixed date may be recent.
        cluster.machine.state.put(replace(row, wall="2000-01-01T00:00:00+00:00"))
    for hours, tenant in ((100, None), (13, TenantId(7)), (0, None)):
        wall = (now - timedelta(hours=hours)).isoformat(timespec="seconds")
        await cluster.apply(Note("note", f"{hours} h", "", Origin("ms1", "root", wall), tenant))
    for options, subjects in (
        (("--since", "12h"), ["0 h"]),
        (("--since", "2d"), ["13 h", "0 h"]),
        (("--since", "yesterday"), ["13 h", "0 h"]),
        (("--since", (now - timedelta(days=3)).date().isoformat()), ["13 h", "0 h"]),
        (("--since", "2d", "--tenant", "t7"), ["13 h"]),
    ):
        assert [row["subject"] for row in await json_of(cluster, "audit", *options)] == subjects
    cut_short = await wgmap(cluster, "audit", "--since", "2d", "--limit", "1")
    assert "continue with --since 5" in cut_short.err


async def test_revoke_with_if_match_succeeds_only_at_the_current_revision(cluster: Cluster) -> None:
    await wgmap(cluster, "peer", "set", "a1", "--limit", "5")
    ended = await wgmap(cluster, "peer", "revoke", "a1", f"--if-match={revision(1)}")
    check_refused(ended, 1, f"a1 is at revision {revision(2)}")
    assert (await json_of(cluster, "peer", "show", "a1"))["revoked"] is False
    revoked = await json_of(cluster, "peer", "revoke", "a1", f"--if-match={revision(2)}")
    assert revoked["confirmed"] == ["ms1", "ms2", "ms3"]


async def test_status_and_peer_list_show_revoked_peers(cluster: Cluster) -> None:
    await wgmap(cluster, "peer", "revoke", "a1")
    status = await json_of(cluster, "status")
    assert (status["peers"], status["revoked"], status["last_revocation"]) == (0, 1, 1)
    assert (await json_of(cluster, "peer", "show", "a1"))["revocation"] == 1
    assert "revoked" in (await wgmap(cluster, "peer", "list")).out


async def test_a_tenants_own_overlay_can_be_set_and_is_validated(cluster: Cluster) -> None:
    overlays = ("--overlay", "172.16.0.0/12", "--overlay", "fd07::/16")
    view = await json_of(cluster, "tenant", "add", "t7", "--instance-id", "7", *overlays)
    assert (view["overlay"], view["own_overlay"]) == (["172.16.0.0/12", "fd07::/16"], True)
    await json_of(cluster, "tenant", "set", "default", "--max-mappings", "9")
    listed = await json_of(cluster, "tenant", "list")
    assert [(each["instance_id"], each["mappings"], each["max_mappings"]) for each in listed] == [
        (0, 2, 9),
        (7, 0, 1_000_000),
    ]
    key = str(PublicKey(state_machine.key(2)))
    added = await wgmap(
        cluster,
        "peer",
        "add",
        "b1",
        "--prefix",
        "172.16.1.1/32",
        "--tenant",
        "t7",
        "--control-key",
        key,
    )
    assert tomllib.loads(added.out)["agent"]["overlay"] == ["172.16.0.0/12", "fd07::/16"]
    check_refused(await wgmap(cluster, "tenant", "set", "t7", "--no-overlay"), 1, "of peer b1")
    await json_of(cluster, "peer", "delete", "b1")
    old = await wgmap(cluster, "tenant", "set", "t7", "--no-overlay", "--if-match", "1")
    check_refused(old, 1, "tenant t7 is at tag")
    tag = str((await json_of(cluster, "tenant", "list"))[1]["etag"])
    await json_of(cluster, "tenant", "set", "t7", "--no-overlay", "--if-match", tag)
    assert (await json_of(cluster, "tenant", "list"))[1]["overlay"] == ["10.66.0.0/16", "fd66::/64"]
    assert (await json_of(cluster, "tenant", "list"))[0]["early_packets"]
    off = await json_of(cluster, "tenant", "set", "default", "--early-packets", "off")
    assert (off["early_packets"], off["max_mappings"]) == (False, 9)
    assert (await json_of(cluster, "tenant", "set", "default", "--early-packets", "on"))[
        "early_packets"
    ]
    check_refused(await wgmap(cluster, "tenant", "set", "t7"), 2, "nothing to change")
    control = await wgmap(cluster, "tenant", "set", "t7", "--overlay", str(state_machine.CONTROL))
    check_refused(control, 2, "the cluster's own")


# -------------------------------------------------------------------------------------- events


async def test_events_lists_past_events_and_follow_streams_new_ones(cluster: Cluster) -> None:
    ended = await wgmap(cluster, "events", "--json")
    past = [json.loads(line) for line in ended.out.splitlines()]
    text = [
        (event["event"], event["subject"]) for event in past if event["event"] != "leader elected"
    ]
    assert text == [
        ("cluster created", (b"c" * 16).hex()),
        ("enrolled", "a1"),
        ("registered", "a1"),
    ]

    process = await asyncio.create_subprocess_exec(
        WGMAP,
        "events",
        "--follow",
        "--json",
        env={"WGMAP_SOCKET": str(cluster.socket)},
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    try:
        hub = cluster.api.events
        async with asyncio.timeout(TIMEOUT_S):
            while not hub.open_streams:  # noqa: ASYNC110  # there is no event to wait for
                await asyncio.sleep(0.01)
            await cluster.api.revocations.revoke_peer("a1", state_machine.ORIGIN)
            event = json.loads(await process.stdout.readline())
    finally:
        process.terminate()
        await process.wait()
    assert (event["event"], event["subject"], event["id"][:2]) == ("revoked", "a1", "4-")


# ------------------------------------------------------------------------- backup and restore


async def test_a_backup_is_restored_only_into_an_empty_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "wgmap.backup"
    made = await wgmap(cluster, "backup", str(file), "--json")
    assert made.code == 0
    assert "NOT in this backup" in made.err
    value = json.loads(made.out)
    assert (value["peers"], value["mappings"], value["keys_of"]) == (1, 2, [])
    assert value["bytes"] == file.stat().st_size
    assert file.stat().st_mode & 0o077 == 0
    await wgmap(cluster, "peer", "set", "a1", "--limit", "9")

    async with serving(tmp_path / "new.sock") as other:
        await other.api.tenants.set_tenant(0, TenantChange(), state_machine.ORIGIN)
        restored = await wgmap(other, "restore", str(file), "--json")
        assert restored.code == 0, restored.err
        assert "is not known here" in restored.err
        view = json.loads(restored.out)
        assert (view["peers"], view["mappings"], view["servers_missing"]) == (1, 2, [])
        state = other.machine.state
        old = cluster.machine.state
        assert state.peers[PeerNumber(1)] == replace(
            old.peers[PeerNumber(1)],
            spec=replace(old.peers[PeerNumber(1)].spec, limit=0),
            revision=revision(1),
        )
        assert state.registrations[PeerNumber(1)].nonce == 1
        assert {row.version for row in state.mappings.values()} == {1025}
        actions = [row.action for row in state.audit.values()]
        assert actions == ["bootstrap", "enrol", "backup", "restore"]
        again = await wgmap(other, "restore", str(file))
        check_refused(again, 1, "from this very backup")
    check_refused(await wgmap(cluster, "restore", str(file)), 1, "it has peers")


async def test_the_instance_id_of_a_tenant_lost_in_a_restore_is_not_reassigned(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "wgmap.backup"
    await wgmap(cluster, "backup", str(file))
    lost = await json_of(cluster, "tenant", "add", "lost")
    async with serving(tmp_path / "new.sock") as other:
        await json_of(other, "restore", str(file))
        assert (await json_of(other, "tenant", "add", "next"))["instance_id"] > lost["instance_id"]
        again = await json_of(
            other, "tenant", "add", "lost", f"--instance-id={lost['instance_id']}"
        )
        assert again["instance_id"] == lost["instance_id"]


async def test_a_restore_only_counts_the_tokens_that_are_too_many_to_name(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.cli.backup.MAX_NAMED", 1)
    file = tmp_path / "wgmap.backup"
    for name in "abc":
        await cluster.apply(CreateToken(tokens.make(name, Role.READ)[1], state_machine.ORIGIN))
    await wgmap(cluster, "backup", str(file))
    async with serving(tmp_path / "new.sock") as other:
        restored = await wgmap(other, "restore", str(file), "--json")
    assert json.loads(restored.out)["suspended_tokens"] == ["a", "b", "c"]
    assert "wgmap token resume: a and 2 more\n" in restored.err


async def test_restore_revokes_the_peers_listed_in_the_revoke_file(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "wgmap.backup"
    names = tmp_path / "revoked"
    await wgmap(cluster, "backup", str(file))
    names.write_text("# by the help desk\na1  stolen\na9\n")
    async with serving(tmp_path / "new.sock") as other:
        view = await json_of(other, "restore", str(file), "--revoke", str(names))
        assert (view["revoked"], view["not_in_backup"]) == (["a1"], ["a9"])
        assert other.machine.state.peers[PeerNumber(1)].revoked
        assert not other.machine.state.mappings
        status = await json_of(other, "status")
        assert (status["revoked"], status["restoring"]) == (1, False)


@pytest.mark.parametrize("fault", ["cut", "flipped", "empty", "none"])
async def test_a_damaged_backup_restores_nothing(
    cluster: Cluster, tmp_path: Path, fault: str
) -> None:
    file = tmp_path / "wgmap.backup"
    await wgmap(cluster, "backup", str(file))
    data = file.read_bytes()
    middle = len(data) // 2
    flipped = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
    file.write_bytes({"cut": data[:-3], "flipped": flipped, "empty": b"", "none": b"x"}[fault])
    async with serving(tmp_path / "new.sock") as other:
        before = other.machine.copies()
        ended = await wgmap(other, "restore", str(file))
        check_refused(ended, 2, "wgmap.backup: ")
        assert other.machine.copies() == before


@pytest.mark.slow
@pytest.mark.usefixtures("tenant_of_lines")
async def test_an_interrupted_restore_resumes_when_repeated(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "wgmap.backup"
    await wgmap(cluster, "peer", "import", write(tmp_path / "peers.jsonl", lines(1000)))
    await wgmap(cluster, "backup", str(file))
    async with serving(tmp_path / "new.sock") as other:
        propose = other.log.submit
        count = 0

        async def failing(command: bytes, deadline_s: float = 1.5) -> Any:
            nonlocal count
            count += 1
            other.log.quorum = count < 5
            return await propose(command, deadline_s)

        other.log.submit = failing  # loses its quorum half-way
        check_refused(await wgmap(other, "restore", str(file)), 1, "no quorum")
        assert other.machine.state.cluster.restoring
        assert (await json_of(other, "status"))["restoring"]
        other.log.submit = propose
        other.log.quorum = True
        assert (await json_of(other, "restore", str(file)))["peers"] == 1001
        assert other.machine.state.peers == cluster.machine.state.peers


def names_like(directory: Path, pattern: str) -> list[str]:
    return [path.name for path in directory.glob(pattern)]


async def test_a_backup_without_a_quorum_replaces_no_file(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "wgmap.backup"
    file.write_text("yesterday's")
    cluster.log.quorum = False
    check_refused(await wgmap(cluster, "backup", str(file)), 1, "no quorum")
    assert file.read_text() == "yesterday's"
    assert names_like(tmp_path, ".wgmap.backup*") == []


async def test_a_backup_without_a_quorum_exits_with_3_and_can_be_restored(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "wgmap.backup"
    cluster.log.quorum = False
    ended = await wgmap(cluster, "backup", str(file), "--json")
    assert (ended.code, json.loads(ended.out)["confirmed"]) == (3, False)
    assert "revocation that has not reached ms1" in ended.err
    async with serving(tmp_path / "new.sock") as other:
        restored = await wgmap(other, "restore", str(file))
        assert restored.code == 0, restored.err
        assert "had not reached the surviving server" in restored.err
        assert other.machine.state.peers == cluster.machine.state.peers


async def test_server_keys_are_encrypted_into_a_backup_and_can_be_extracted(tmp_path: Path) -> None:
    operator = PrivateKey.generate()
    state = tmp_path / "state"
    opkey = tmp_path / "operator.key"
    opkey.write_text(operator.encode() + "\n")
    opkey.chmod(0o600)
    async with serving(tmp_path / "admin.sock", state_dir=state) as cluster:
        ended = await wgmap(
            cluster, "backup", str(tmp_path / "b"), "--encrypt-to", str(operator.public)
        )
        assert ended.code == 0, ended.err
        assert "encrypted, with the keys of ms1 only" in ended.err
        check_refused(await wgmap(cluster, "backup", str(tmp_path / "b")), 2, "would be lost")
    out = tmp_path / "keys"
    unseal = ("restore", str(tmp_path / "b"), "--decrypt-with", str(opkey), "--keys-dir", str(out))
    assert (await wgmap(None, *unseal)).code == 0
    for name in ("control.key", "mesh.key"):
        assert (out / "ms1" / name).read_text() == (state / name).read_text()
        assert (out / "ms1" / name).stat().st_mode & 0o077 == 0
    check_refused(await wgmap(None, *unseal), 2, "File exists")
    check_refused(await wgmap(None, *unseal[:2], *unseal[4:]), 2, "requires --decrypt-with")


async def test_an_encrypted_backup_has_no_plaintext_and_is_restored_with_its_key(
    tmp_path: Path,
) -> None:
    file = tmp_path / "b"
    opkey = tmp_path / "operator.key"
    operator = keyfile.load_or_create(opkey)
    async with serving(tmp_path / "admin.sock", state_dir=tmp_path / "state") as old:
        add = "customer-4711", "--prefix=10.66.1.1/32", "--control-address=127.0.0.31"
        await json_of(old, "peer", "add", *add)
        view = await json_of(old, "backup", str(file), f"--encrypt-to={operator.public}")
    assert (view["peers"], view["keys_of"]) == (1, ["ms1"])
    server_key = keyfile.load(tmp_path / "state/control.key").reveal()
    assert b"customer-4711" not in file.read_bytes()
    assert server_key not in file.read_bytes()
    assert server_key not in b"".join(backup_file.load(file, [file.read_bytes()], opkey).chunks)
    async with serving(tmp_path / "new.sock") as new:
        restore = "restore", str(file), "--decrypt-with"
        check_refused(await wgmap(new, *restore[:2]), 2, "--decrypt-with")
        check_refused(await wgmap(new, *restore, f"{tmp_path}/state/mesh.key"), 2, "to this key")
        await json_of(new, *restore, str(opkey))
        assert new.machine.state.peers == old.machine.state.peers


@pytest.mark.parametrize(("server", "name"), [("..", "stray"), ("ms1", "../../stray")])
async def test_a_forged_backup_writes_nothing_outside_the_keys_directory(
    cluster: Cluster, tmp_path: Path, server: str, name: str
) -> None:
    opkey = tmp_path / "operator.key"
    file = tmp_path / "b"
    state = cluster.machine.state
    operator = keyfile.load_or_create(opkey, PrivateKey.generate())
    encryption = backup.Encryption(operator.public, backup.Keys(server, {name: operator.reveal()}))
    file.write_bytes(b"".join(backup.write(state, 1, "", "ms1", encryption)))
    options = "--decrypt-with", str(opkey), "--keys-dir", str(tmp_path / "keys")
    check_refused(await wgmap(None, "restore", str(file), *options), 2, "outside --keys-dir")
    assert not names_like(tmp_path, "stray")
