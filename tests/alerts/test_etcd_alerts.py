"""The alerts about etcd reach a receiver when their faults are caused, and Raft's stay silent."""

from collections.abc import Iterator

import pytest

from alerts.chain import Chain, query
from alerts.faults import ETCD_FAULTS, TIMEOUT_S
from support import dashboard
from support.lab import Lab, running_lab
from support.waiting import wait_until

pytestmark = pytest.mark.netns


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = "--engine", "etcd", "--agents", "1"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as running:
        yield running


@pytest.mark.parametrize("alert", ETCD_FAULTS)
def test_each_etcd_fault_fires_its_alert_until_the_fault_is_fixed(
    lab: Lab, chain: Chain, alert: str
) -> None:
    wait_until(lambda: not chain.firing(alert), f"{alert} is silent", TIMEOUT_S)
    with ETCD_FAULTS[alert](lab):
        wait_until(lambda: chain.firing(alert), f"{alert} is received", TIMEOUT_S)
        assert not chain.firing("WgmapNoLeader")
    if alert != "WgmapEtcdHistoryLost":
        wait_until(lambda: not chain.firing(alert), f"{alert} is resolved", TIMEOUT_S)


def test_every_dashboard_query_about_etcd_has_returned_data(chain: Chain) -> None:
    queries = dashboard.queries(*dashboard.PANELS)
    of_etcd = [expression for expression in queries if "_etcd_" in expression]
    assert len(of_etcd) > 5
    assert [text for text in of_etcd if not query(f"max_over_time(({text})[1h:2s]) >= 0")] == []
