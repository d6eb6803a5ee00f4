"""The last reports of a shared gateway's machine that stops."""

from contextlib import suppress

import pytest

from wgmap.errors import TooFastError, UnavailableError
from wgmap.protocol.shared_gateways import TenantBytes
from wgmap_agent.shared_gateway import supervisor
from wgmap_agent.shared_gateway.usage import GatewayUsage


@pytest.mark.parametrize(
    ("is_large", "patience_s", "delivered"),
    [(True, 60.0, ["flushed", "running"]), (True, 0.0, []), (False, 60.0, [])],
)
async def test_only_a_large_clusters_machine_repeats_its_last_report_until_the_deadline(
    is_large: bool, patience_s: float, delivered: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "INTERVAL_S", 0.0)
    monkeypatch.setattr(supervisor, "LAST_REPORT_S", patience_s)
    usage = GatewayUsage()
    usage.on_sample(0.0, {"acme": TenantBytes("flushed", gateway_in=5)})
    usage.on_sample(1.0, {"acme": TenantBytes("running", gateway_in=7)})
    failures = [UnavailableError("no leader"), TooFastError("the seat's quota", 1)]
    epochs: list[str] = []

    async def report(counters: dict[str, TenantBytes]) -> None:
        if failures:
            raise failures.pop()
        epochs.append(counters["acme"].epoch)
        usage.on_reported(counters)

    with suppress(UnavailableError, TooFastError):
        await supervisor.report_remaining(usage, report, is_large=is_large)
    assert epochs == delivered
