"""The content of the dashboard's panels, by their queries to the Prometheus of a lab."""

from collections.abc import Iterator
from functools import partial
from itertools import filterfalse
from typing import Any

import pytest

from alerts import faults
from alerts.chain import query
from alerts.faults import TIMEOUT_S
from support.dashboard import BY_TITLE, OPEN_PANELS, PANELS, Panel, queries
from support.lab import Lab, running_lab
from support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.usefixtures("chain")]
LISTS = {
    "Firing alerts": "alertname",
    "Shared gateways": "gateway",
    "Tenants in trouble": "trouble",
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Return one server and four idle agents: the fewer series, the more panels could be empty."""
    with running_lab(tmp_path_factory.mktemp("lab"), "--servers=1", "--patient") as running:
        yield running


def rows(panel: Panel) -> list[dict[str, Any]]:
    """Return the labels of each series of a panel that has a number."""
    found = (series for expression in queries(panel) for series in query(expression))
    return [series["metric"] for series in found if series["value"][1] != "NaN"]


def all_lists_say_none() -> bool:
    return all(rows(BY_TITLE[title]) == [{column: "none"}] for title, column in LISTS.items())


def test_in_a_healthy_lab_every_open_panel_has_data_and_the_lists_say_none() -> None:
    for panel in OPEN_PANELS:  # A rate needs two scrapes.
        wait_until(lambda: rows(panel), f"{panel['title']} has data", TIMEOUT_S)  # noqa: B023
    wait_until(all_lists_say_none, "the lists say none", TIMEOUT_S)
    assert [panel["title"] for panel in OPEN_PANELS if not rows(panel)] == []
    assert rows(BY_TITLE["Agents in trouble"]) == [{"trouble": "none"}]
    processes = {row["process"] for row in rows(BY_TITLE["Memory of the servers' processes"])}
    assert processes == {"supervisor", "replica", "responder", "admin"}
    assert len(rows(BY_TITLE["Memory of the agents"])) == 4


def test_in_a_healthy_lab_only_the_queries_about_what_it_lacks_are_empty() -> None:
    def lacks(expression: str) -> bool:
        is_of_etcd = "_etcd_" in expression and "_raft_" not in expression
        return is_of_etcd or "certificate" in expression or "follower" in expression

    for expression in filterfalse(lacks, queries(*PANELS)):
        wait_until(partial(query, f"({expression}) >= 0"), expression, TIMEOUT_S)


def test_a_tenant_is_listed_with_its_alert_while_its_hosts_are_offline(lab: Lab) -> None:
    trouble = {"tenant": "default", "trouble": "half or more of its hosts are offline"}
    alert = {"alertname": "WgmapTenantOffline", "severity": "warning", "tenant": "default"}
    wait_until(lambda: query("wgmap_server_peers_online == 4"), "all are online", TIMEOUT_S)
    with faults.unheard(lab, "a2", "a3", "a4"):
        wait_until(lambda: alert in rows(BY_TITLE["Firing alerts"]), "the alert", TIMEOUT_S)
        assert rows(BY_TITLE["Tenants in trouble"]) == [trouble]
    wait_until(all_lists_say_none, "the lists say none again", TIMEOUT_S)
