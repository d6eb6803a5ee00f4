"""Descriptions of peers and tenants: any Unicode text, searchable, and safe for terminals."""

import io
import json
from collections.abc import AsyncIterator
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, serving, wgmap
from wgmap.cli.output import echo
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.commands import Reason

TEXT = "Müller's Straße, ΟΔΟΣ, 東京, می\N{ZERO WIDTH NON-JOINER}رود <ada@example.net>"
SEARCHES = ("MÜLLER", "mu\N{COMBINING DIAERESIS}ller's strasse", "οδος", "東", "ada@")
HOSTILE = ("\x1b[2J", "\x9b2J", "a\n", "a\rb", "\u2028", "\u202e", "\u2067", "x" * 201)
TARGETS = (("peer", "a1"), ("tenant", "acme"))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock", servers=1) as cluster:
        for number in (1, 2):
            await cluster.apply(state_machine.enrol(f"a{number}", number, f"10.66.{number}.1/32"))
        await run(cluster, "tenant", "add", "acme", "--description", TEXT)
        await run(cluster, "peer", "set", "a1", "--description", TEXT)
        yield cluster


async def run(cluster: Cluster, *arguments: str) -> str:
    ended = await wgmap(cluster, *arguments)
    assert ended.code == 0, ended.err
    return ended.out


@pytest.mark.parametrize(("kind", "name"), TARGETS)
async def test_a_description_can_be_searched_listed_and_removed(
    cluster: Cluster, kind: str, name: str
) -> None:
    for search in SEARCHES:
        _, row = (await run(cluster, kind, "list", "--search", search)).splitlines()
        assert name in row
        assert row.endswith(TEXT)
    await run(cluster, kind, "set", name, "--description", "")
    assert json.loads(await run(cluster, kind, "list", "--search", "東", "--json")) == []
    audit = await run(cluster, "audit")
    assert f"no description (was {json.dumps(TEXT, ensure_ascii=False)})" in audit


async def test_a_backup_keeps_descriptions_of_hosts_groups_devices_and_tenants(
    cluster: Cluster, tmp_path: Path
) -> None:
    key = PublicKey(state_machine.key(9))
    group = f"group add gw --prefix 10.66.9.0/24 --address 192.0.2.9 --gateway-key {key}"
    await run(cluster, *group.split(), "--description", TEXT)
    await run(cluster, "device", "add", "phone", "--description", TEXT)
    await run(cluster, "backup", str(tmp_path / "backup"))
    async with serving(tmp_path / "new.sock", servers=1) as new:
        await run(new, "restore", str(tmp_path / "backup"))
        for command in ("peer show a1", "group show gw", "device list", "tenant list"):
            assert TEXT in await run(new, *command.split()), command


@pytest.mark.parametrize(("kind", "name"), TARGETS)
async def test_a_description_that_is_unsafe_for_terminals_is_rejected(
    cluster: Cluster, kind: str, name: str
) -> None:
    for text in HOSTILE:
        ended = await wgmap(cluster, kind, "set", name, "--description", text)
        assert ended.code == 2
        assert "--description: must" in ended.err
    assert (await wgmap(cluster, kind, "set", name, "--description", "\udc9b")).code == 2


def test_the_state_machine_also_rejects_descriptions_unsafe_for_terminals() -> None:
    driver = state_machine.Driver()
    driver.done(state_machine.enrol("a1", 1, "10.66.1.1/32"))
    for text in HOSTILE:
        of_peer = state_machine.set_peer(driver.machine, "a1", description=text)
        assert driver.refused(of_peer) is Reason.BAD_COMMAND
        assert driver.refused(state_machine.set_tenant(0, description=text)) is Reason.BAD_COMMAND


def test_a_terminal_without_unicode_gets_escapes() -> None:
    written = io.BytesIO()
    with redirect_stdout(io.TextIOWrapper(written, "latin-1")):
        echo("ü東")
        assert written.getvalue() == b"\xfc\\u6771\n"
