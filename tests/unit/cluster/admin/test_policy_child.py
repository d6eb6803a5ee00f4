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
from wgmap_cluster.admin import policy_child, policy_jobs
from wgmap_cluster.admin.policy_child import TENANT_ALLOWANCE, PolicyChildren, run_child
from wgmap_cluster.admin.policy_diff import Losses
from wgmap_cluster.admin.policy_jobs import Allowance, JobResult, Parse
from wgmap_cluster.policy.file import TENANT_LIMITS
from wgmap_cluster.state.rows import Role

# The TOML parser needs seconds, and hundreds of megabytes, for these dotted keys.
COSTLY = Parse("".join(f"k{line}{'.a' * 990}=1\n" for line in range(64)), TENANT_LIMITS)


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
    job = msgspec.msgpack.encode((Parse("", TENANT_LIMITS), TENANT_ALLOWANCE))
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

    async def run(job: Parse, allowance: Allowance) -> JobResult:
        if allowance != TENANT_ALLOWANCE:
            return policy_jobs.answer(job)
        started.append(int(job.text))
        await release.wait()
        raise ConfigError("ended")

    monkeypatch.setattr(policy_child, "run_child", run)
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
