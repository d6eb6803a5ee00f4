"""``wgmap tenant erase`` leaves no name of a deleted tenant in any table, and touches no other."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from support.builders.formats import as_upgraded
from support.builders.state_machine import ORIGIN, key
from wgmap.errors import UnavailableError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api import erasure
from wgmap_cluster.admin.api.bills import parse_month
from wgmap_cluster.state.commands import VERSION, CloseMonth, Command, ConfirmUpgrade, Done

WORDS = "smith", "jones", "bakery", "laptop", "10.66.3.3"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(CloseMonth(parse_month("2026-12"), 0))
        yield cluster


async def run(cluster: Cluster, *commands: str) -> None:
    for command in commands:
        await json_of(cluster, *command.split())


async def come_and_go(cluster: Cluster) -> None:
    await run(
        cluster,
        "tenant add smith --instance-id 7 --description bakery",
        "tenant set smith --name jones",
        f"peer add laptop --tenant jones --prefix 10.66.3.3/32 --control-key {PublicKey(key(1))}",
        "invite laptop-2 --tenant jones",
        "token create jones-crm --role read --tenant jones",
        "peer suspend laptop",
        "tenant delete jones --with-peers --yes",
    )


def stored_words(cluster: Cluster) -> set[str]:
    tables = repr(cluster.machine.copies())
    return {word for word in WORDS if word in tables}


async def test_the_number_takes_the_place_of_all_names(cluster: Cluster) -> None:
    await come_and_go(cluster)
    assert stored_words(cluster) == set(WORDS)
    before = len(await json_of(cluster, "audit"))
    assert (await json_of(cluster, "tenant", "erase", "jones", "--yes"))["placeholders"] == ["#7"]
    assert not stored_words(cluster)
    [entry] = (await json_of(cluster, "audit"))[before:]
    assert (entry["action"], entry["subject"]) == ("erase tenant", "#7")
    assert (await json_of(cluster, "usage", "--month=2026-12"))[-1]["tenant"] == "#7"


async def test_a_later_tenant_of_that_number_and_name_keeps_its_rows(cluster: Cluster) -> None:
    await come_and_go(cluster)
    await run(cluster, "tenant add jones --instance-id 7", "invite till --tenant jones")
    own = [await wgmap(cluster, each, "--tenant=jones") for each in ("audit", "events")]
    await run(cluster, "tenant erase jones --yes")
    assert stored_words(cluster) == {"jones"}
    assert [await wgmap(cluster, each, "--tenant=jones") for each in ("audit", "events")] == own
    assert "delete it first" in (await wgmap(cluster, "tenant", "erase", "jones", "--yes")).err


async def test_a_tenant_that_left_before_the_upgrade_is_erased(tmp_path: Path) -> None:
    async with serving(tmp_path / "admin.sock") as cluster:
        as_upgraded(cluster.machine.state)
        await come_and_go(cluster)
        await cluster.apply(ConfirmUpgrade(VERSION, ORIGIN))
        await run(cluster, "tenant erase jones --yes")
        assert not stored_words(cluster)


@pytest.mark.parametrize("steps", [1, 3, 6])
async def test_an_interrupted_erasure_can_be_repeated(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    monkeypatch.setattr(erasure, "MAX_ERASED", 2)
    await come_and_go(cluster)
    last_index = cluster.log.index + steps

    async def execute(command: Command) -> Done:
        if cluster.log.index == last_index:
            raise UnavailableError("no quorum")
        await cluster.apply(command)
        return Done(0)

    handler = erasure.Erasure(cluster.machine, execute)
    with pytest.raises(UnavailableError):
        await handler.erase_tenant("jones", ORIGIN)
    await run(cluster, "tenant erase jones --yes")
    assert not stored_words(cluster)
