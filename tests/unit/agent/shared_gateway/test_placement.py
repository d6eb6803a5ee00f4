"""Which worker runs a slot's tenant, and as which users."""

from collections import Counter

import pytest

from wgmap.protocol.shared_gateways import LOW_SLOTS, SLOTS
from wgmap_agent.shared_gateway.placement import Worker, worker_of


@pytest.mark.parametrize("size", [1, 2, 7, 100])
def test_no_two_workers_share_a_user_and_all_are_in_the_documented_range(size: int) -> None:
    workers = {
        worker_of(slot, size, is_alone=is_signed)
        for slot in range(SLOTS)
        for is_signed in (False, True)
    }
    uses = Counter(uid for worker in workers for uid in worker.machine_ids(0))
    assert set(uses.values()) == {1}
    assert min(uses) >= LOW_SLOTS
    assert max(uses) < 31_000
    assert all(Worker.parse(worker.name) == worker for worker in workers)


def test_each_program_has_a_user_of_its_own_in_the_workers_range() -> None:
    worker = worker_of(107, 100, is_alone=False)
    users = [0, *map(worker.agent_id, worker.slots), *map(worker.resolver_id, worker.slots)]
    assert worker.name == "100-199"
    assert sorted(users) == list(range(len(worker.machine_ids(0))))


def test_a_signed_tenant_is_alone() -> None:
    assert list(worker_of(107, 100, is_alone=True).slots) == [107]
