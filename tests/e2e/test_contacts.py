"""Every server reports the notifications of all servers, for traces and for metrics."""

import json
import time
from typing import Any

import pytest

from support.lab import Lab
from support.lanes import slow
from support.netns import paused
from support.waiting import wait_until
from wgmap.clock import now
from wgmap.daemon.metrics.histogram import total
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.lab.observation import admin_get
from wgmap_cluster.responder.service import NOTE_EVERY_S

pytestmark = pytest.mark.netns


def traced(lab: Lab, source: AgentEntry, target: AgentEntry, server: ServerEntry) -> Any:
    asked = ("trace", str(target.eids[0]), "--from", source.name, "--json")
    return json.loads(lab.wgmap(*asked, server=server, check=False))


def steps(trace: Any) -> dict[str, bool | None]:
    return {step["step"]: step["ok"] for step in trace["steps"]}


def has_arrived(trace: Any) -> bool | None:
    return (steps(trace)["lookup"], steps(trace)["notification"]) == (True, True) or None


def complete_trace(lab: Lab, source: AgentEntry, target: AgentEntry, server: ServerEntry) -> Any:
    """Return a trace in which both agents were notified, and all servers reported in time."""

    def attempt() -> Any:
        trace = traced(lab, source, target, server)
        return (
            trace if has_arrived(trace) and not trace["contacts"]["unreachable_servers"] else None
        )

    return wait_until(attempt, "both have heard, and all servers report")


@pytest.mark.parametrize("delay_ms", [20.0, *slow(0.0)])
def test_every_server_reports_the_notifications_that_all_servers_sent(
    lab: Lab, delay_ms: float
) -> None:
    source, target = lab.file.agents[:2]
    names = [server.name for server in lab.file.servers]
    with lab.underlay(delay_ms=delay_ms):
        began = now()
        lab.forget(source, target)
        assert lab.ping(source, target) is not None
        for server in lab.file.servers:
            trace = complete_trace(lab, source, target, server)
            assert trace["found"]
            assert trace["contacts"]["servers"] == names
            told = {
                contact["peer"]: contact["notifications"]
                for contact in trace["contacts"]["contacts"]
            }
            assert set(told) == {source.name, target.name}
            assert {notification["server"] for notification in told[source.name]} <= set(names)
            youngest_s = min(notification["age_s"] for notification in told[target.name])
            assert youngest_s <= now() - began, "it belongs to this contact"


def timed(lab: Lab) -> tuple[int, float]:
    """Return the count and the total seconds of the notifications that all servers timed."""
    views = [admin_get(server.admin_socket, "/v1/counters") for server in lab.file.servers]
    reported = [view["histograms"].get("peer_notification") for view in views if view]
    histograms = [buckets for buckets in reported if buckets]
    return sum(map(total, histograms)), sum(buckets["sum_s"] for buckets in histograms)


def more(lab: Lab, than: int) -> tuple[int, float] | None:
    """Return ``timed(lab)`` if its count exceeds ``than``."""
    counted = timed(lab)
    return counted if counted[0] > than else None


def settled(lab: Lab) -> tuple[int, float]:
    """Wait until no notification is in progress, and return ``timed(lab)``."""

    def same() -> tuple[int, float] | None:
        before = timed(lab)
        # Responders report once in this window, so an unchanged count means an idle lab.
        time.sleep(1.5 * NOTE_EVERY_S)
        return before if timed(lab) == before else None

    return wait_until(same, "nobody is introduced any more")


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [0.0, 20.0])
def test_servers_measure_the_time_until_a_notification_is_acknowledged(
    lab: Lab, delay_ms: float
) -> None:
    """The measured time covers at least a round trip: notification and acknowledgement."""
    source, target = lab.file.agents[1:3]
    with lab.underlay(delay_ms=delay_ms):
        count, seconds = settled(lab)
        # Only a sample of contacts asks for an acknowledgement, but every trace does.
        request(source.socket, {"op": "trace", "eid": str(target.eids[0])})
        count_after, seconds_after = wait_until(lambda: more(lab, count), "it is timed")
    mean_s = (seconds_after - seconds) / (count_after - count)
    assert mean_s > 2 * delay_ms / 1000


@pytest.mark.slow
def test_the_notification_to_a_paused_agent_is_reported_as_unacknowledged(lab: Lab) -> None:
    """The initiator repeats its lookup, whose notification then asks for an acknowledgement."""
    server = lab.file.servers[0]
    source = lab.file.agents[2]
    target = lab.file.agents[3]
    lab.forget(source, target)
    pid = lab.file.agent(target.name).pids["agent"]
    assert pid is not None

    def is_unacknowledged() -> bool:
        notifications = told_to(traced(lab, source, target, server), target)
        return any(notification["state"] != "sent" for notification in notifications)

    with paused(pid):
        lab.ping(source, target, wait_s=0.2)
        wait_until(is_unacknowledged, "the target is notified")
        wait_until(lambda: steps(traced(lab, source, target, server))["lookup"])
        trace = traced(lab, source, target, server)
        # Servers remember the notifications of earlier tests too.
        states = {notification["state"] for notification in told_to(trace, target)}
        assert (steps(trace)["notification"] is True) == ("sent" in states)
    lab.forget(source, target)
    assert lab.ping(source, target) is not None
    wait_until(lambda: has_arrived(traced(lab, source, target, server)), "the next one arrives")


def told_to(trace: Any, agent: AgentEntry) -> list[Any]:
    pairs = trace["contacts"]["contacts"]
    return [each for pair in pairs if pair["peer"] == agent.name for each in pair["notifications"]]
