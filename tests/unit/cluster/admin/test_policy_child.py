"""Policies are evaluated in resource-limited child processes, charged to their tenants."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from subprocess import PIPE, Popen
from unittest.mock import Mock

import msgspec
import pytest

from support.builders.state_machine import enrol, set_tenant
from support.builders.tls_api import issue, opening
from wgmap.errors import ConfigError
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import policy_jobs
from wgmap_cluster.admin.policy_child import TENANT_ALLOWANCE, ForkServer, PolicyChildren
from wgmap_cluster.admin.policy_diff import Losses
from wgmap_cluster.admin.policy_jobs import Allowance, Explain, JobResult, Parse
from wgmap_cluster.policy.file import TENANT_LIMITS
from wgmap_cluster.state.rows import Role

# The TOML parser needs seconds, and hundreds of megabytes, for these dotted keys.
COSTLY = Parse("".join(f"k{line}{'.a' * 990}=1\n" for line in range(64)), TENANT_LIMITS)


@pytest.fixture
def policy_jobs_in_process() -> None:
    """Override the fixture of the same name: these tests have real processes."""


async def run_child(job: Parse, allowance: Allowance) -> JobResult:
    server = ForkServer()
    try:
        return await server.run(job, allowance)
    finally:
        server.stop()


async def test_one_process_serves_several_jobs_and_is_replaced_after_a_job_at_its_limit() -> None:
    server = ForkServer()
    empty = Parse("", TENANT_LIMITS)
    processes = []
    for is_costly in (False, False, True, False):
        if is_costly:
            with pytest.raises(ConfigError, match="takes more than"):
                await server.run(COSTLY, Allowance(0.01, 1 << 30))
        else:
            assert (await server.run(empty, TENANT_ALLOWANCE)).result
            processes.append(server._running.process)
    server.stop()
    assert processes[0] is processes[1] is not processes[2]
    assert None not in [process.returncode for process in processes]


async def test_a_cancelled_job_ends_its_process_and_the_next_job_gets_its_own_answer() -> None:
    server = ForkServer()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(server.run(COSTLY, Allowance(600.0, 4 << 30)), 0.01)
    answer = await server.run(Parse("[", TENANT_LIMITS), TENANT_ALLOWANCE)
    server.stop()
    assert "not valid TOML" in answer.error


async def test_an_operators_change_passes_the_questions_that_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = []

    async def run(_server: ForkServer, job: object, _allowance: Allowance) -> JobResult:
        started.append(type(job))
        await asyncio.sleep(0)
        return JobResult(msgspec.msgpack.encode(b""))

    monkeypatch.setattr(ForkServer, "run", run)
    children = PolicyChildren(Mock())
    jobs = [*(Explain(b"", None, None, None) for _ in range(5)), Parse("", TENANT_LIMITS)]
    await asyncio.gather(*(children.run(None, job, bytes) for job in jobs))
    assert started.index(Parse) == 1


async def test_the_line_of_an_error_in_a_long_policy_is_found_within_the_resource_limits() -> None:
    text = "\n" * 130_000 + '# x\n[rules.""]\n'
    answer = await run_child(Parse(text, TENANT_LIMITS), TENANT_ALLOWANCE)
    assert "(line 130002)" in answer.error
    assert answer.used_s > 0


@pytest.mark.parametrize("allowance", [Allowance(0.01, 1 << 30), Allowance(600.0, 40 << 20)])
async def test_a_child_process_is_ended_at_its_cpu_or_memory_limit(allowance: Allowance) -> None:
    with pytest.raises(ConfigError, match="the policy takes more than"):
        await run_child(COSTLY, allowance)


@pytest.mark.parametrize("sent", [5, None], ids=["within the job", "after the job"])
def test_a_child_process_whose_parent_is_killed_exits_silently(sent: int | None) -> None:
    job = policy_jobs.frame((Parse("", TENANT_LIMITS), TENANT_ALLOWANCE))
    argv = sys.executable, "-m", policy_jobs.__name__
    with Popen(argv, stdin=PIPE, stdout=PIPE, stderr=PIPE) as child:
        assert child.stdout is not None
        child.stdout.close()
        _, errors = child.communicate(job[:sent])
    assert errors == b""


async def test_tenant_jobs_are_fair_queued_and_charged_if_killed_and_operators_skip_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = []
    release = asyncio.Event()

    async def run(_server: ForkServer, job: Parse, allowance: Allowance) -> JobResult:
        if allowance != TENANT_ALLOWANCE:
            return policy_jobs.answer(job)
        started.append(int(job.text))
        await release.wait()
        raise ConfigError("ended")

    monkeypatch.setattr(ForkServer, "run", run)
    meter = Mock(debt_s=lambda _: 0.0)
    children = PolicyChildren(meter)
    jobs = (
        children.run(TenantId(tenant), Parse(str(tenant), TENANT_LIMITS), bytes)
        for tenant in (1, 1, 2)
    )
    tenants = asyncio.gather(*jobs, return_exceptions=True)
    for _ in range(3):
        await children.run(None, Parse("", TENANT_LIMITS), bytes)
    assert started == [1]
    release.set()
    await tenants
    assert started == [1, 2, 1]
    meter.charge.assert_called_with(1, TENANT_ALLOWANCE.cpu_time_s)


@pytest.mark.parametrize(
    ("method", "path", "jobs"),
    [("PUT", "", 1), ("POST", "/diff", 2), ("GET", "/why?source=a1&destination=a2", 1)],
)
async def test_a_tenant_is_charged_the_cpu_time_of_its_child_processes_on_each_route(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str, jobs: int
) -> None:
    async def one_pair(*_: object) -> AsyncIterator[tuple[int, int]]:
        yield 1, 2

    monkeypatch.setattr(Losses, "_pairs", one_pair)
    policy = {"text": ""}
    async with opening(tmp_path) as opened:
        await opened.cluster.apply(set_tenant(7))
        await opened.cluster.apply(enrol("a1", 1, "10.66.0.1/32", tenant=7))
        await opened.cluster.apply(enrol("a2", 2, "10.66.0.2/32", tenant=7))
        token = await issue(opened.cluster, "hostile", Role.OPERATE, TenantId(7))
        await opened.ask("PUT", "/v1/policy", token, json=policy)
        charge = Mock()
        monkeypatch.setattr(opened.cluster.api.meter, "charge", charge)
        assert (await opened.ask(method, f"/v1/policy{path}", token, json=policy))[0] == 200
    assert [call.args[0] for call in charge.call_args_list] == [7] * (2 + jobs)  # 2 are for TLS
