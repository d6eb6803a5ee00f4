"""Histories of commands under faults, on both engines; ``support.histories`` has the parts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.histories.run import new_run
from support.lanes import drill
from wgmap_chaos.lab.etcd.cluster import EtcdCluster

pytestmark = [pytest.mark.slow, pytest.mark.guarantee]

MAX_ROUNDS = 20  # It only ends a run whose faults no longer have an effect.


@pytest.fixture(params=["embedded", *drill("etcd")])
def etcd(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[EtcdCluster | None]:
    if request.param == "embedded":
        yield None
        return
    with EtcdCluster.on_loopback(tmp_path / "etcd") as cluster:
        yield cluster


@pytest.mark.parametrize(("seed", "min_rounds"), [(0, 1), *drill(*((n, 5) for n in range(1, 6)))])
async def test_what_takes_effect_is_what_clients_were_told(
    tmp_path: Path, etcd: EtcdCluster | None, seed: int, min_rounds: int
) -> None:
    run = await new_run(tmp_path, etcd, seed)
    async with run.running():
        for rounds in range(1, MAX_ROUNDS + 1):
            await run.play_round()
            violations = run.history.violations(run.trail())
            assert not violations, "\n".join(f"{what}: {by}" for what, by in violations.items())
            if rounds >= min_rounds and run.events >= run.required:
                break
    assert run.events >= run.required, f"too few of these: {list(run.required - run.events)}"
