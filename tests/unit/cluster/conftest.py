"""Fixtures for all unit tests of the servers."""

import msgspec
import pytest

from wgmap_cluster.admin import policy_child, policy_jobs
from wgmap_cluster.admin.policy_jobs import Allowance, Job, JobResult


@pytest.fixture(autouse=True)
def policy_jobs_in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save the start of a process for each job. ``admin/test_policy_child.py`` has real ones."""

    async def run(_server: object, job: Job, _allowance: Allowance) -> JobResult:
        return policy_jobs.answer(msgspec.msgpack.decode(msgspec.msgpack.encode(job), type=Job))

    monkeypatch.setattr(policy_child.ForkServer, "run", run)
