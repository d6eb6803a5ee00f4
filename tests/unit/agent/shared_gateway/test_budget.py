"""The limits of a worker's unit."""

import pytest

from wgmap_agent.shared_gateway import budget
from wgmap_agent.shared_gateway.placement import MAX_TENANTS_PER_WORKER


def test_a_hostile_worker_cannot_take_all_memory_or_tasks_of_a_small_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(budget, "_read_machine_size", lambda: (4 << 30, 32_000))
    limits = budget.unit_settings(MAX_TENANTS_PER_WORKER)
    assert (limits["MemoryMax"], limits["TasksMax"]) == ("2048M", "16000")
