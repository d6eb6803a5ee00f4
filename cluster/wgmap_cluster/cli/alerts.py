"""``wgmap test-alert``: raises an alert and follows it through Prometheus to Alertmanager."""

import http.client
import json
import time
from collections.abc import Callable, Iterator
from typing import Any

import click

from wgmap.cli import checks
from wgmap.cli.api_client import READ_TIMEOUT_S, Client
from wgmap.cli.checks import Finding, failed, passed
from wgmap.errors import ConfigError, ExitCode, UnavailableError
from wgmap_cluster.cli.command import Report, parse_duration, with_client
from wgmap_cluster.cli.tables import format_duration

ALERT_NAME = "WgmapTestAlert"
API_PATH = "/v1/test-alert"
POLL_INTERVAL_S = 0.5


@click.command("test-alert")
@click.option(
    "--alertmanager", metavar="URL", help="Also check that the alert reaches this Alertmanager."
)
@click.option(
    "--timeout",
    "timeout_s",
    type=parse_duration,
    default="90s",
    show_default=True,
    metavar="TIME",
    help="How long to wait for each step.",
)
@with_client
def send_test_alert(client: Client, alertmanager: str | None, timeout_s: int) -> Report:
    """Send a critical test alert through Prometheus."""
    if alertmanager:
        # Check the URL first, so that a typing mistake does not page anyone for nothing.
        _fetch_test_alerts(alertmanager)
    findings = list(_follow_alert(client, alertmanager, timeout_s))
    text = checks.format_findings(findings)
    exit_code = checks.exit_code(findings)
    if exit_code is ExitCode.OK:
        text += f"\nNow check that {ALERT_NAME} reaches the person on call."
    return Report([finding._asdict() for finding in findings], text, exit_code)


def _follow_alert(client: Client, alertmanager: str | None, timeout_s: int) -> Iterator[Finding]:
    raised = client.change("POST", API_PATH)
    yield passed("server", f"raised {ALERT_NAME} for {format_duration(raised['left_s'])}")

    client.progress.say("waiting until Prometheus scrapes this server")
    if not _poll(lambda: client.get(API_PATH)["scraped"], timeout_s):
        advice = "check this server under Status > Targets in Prometheus, and the firewall"
        yield failed("scrape", f"nothing fetched the metrics within {timeout_s} s", advice)
        return
    yield passed("scrape", "the metrics were fetched")
    if not alertmanager:
        return

    client.progress.say("waiting until the alert reaches Alertmanager")
    alert = _poll(lambda: _fetch_test_alerts(alertmanager).get(raised["test"]), timeout_s)
    if not alert:
        advice = "check rule_files and alerting in prometheus.yml"
        yield failed("Alertmanager", f"the alert did not arrive within {timeout_s} s", advice)
    elif alert["status"]["state"] == "suppressed":
        advice = "check its silences and inhibit_rules: they may hide real alerts too"
        yield failed("Alertmanager", "the alert is silenced or inhibited", advice)
    else:
        receivers = ", ".join(receiver["name"] for receiver in alert["receivers"])
        yield passed("Alertmanager", f"routes the alert to {receivers}")


def _poll(fetch: Callable[[], Any], timeout_s: float) -> Any:
    """Call ``fetch`` until its result is true or the timeout has passed; return the last result."""
    deadline = time.monotonic() + timeout_s
    while not (result := fetch()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    return result


def _fetch_test_alerts(alertmanager: str) -> dict[str, Any]:
    """Return an Alertmanager's test alerts, keyed by the value of their label ``test``."""
    from urllib.request import urlopen  # noqa: PLC0415  # slow to import

    if not alertmanager.startswith(("http://", "https://")):
        raise ConfigError("--alertmanager: expected a URL, such as http://HOST:9093")
    url = f"{alertmanager.rstrip('/')}/api/v2/alerts?filter=alertname%3D{ALERT_NAME}"
    try:
        with urlopen(url, timeout=READ_TIMEOUT_S) as response:  # noqa: S310  # only HTTP(S)
            return {alert["labels"].get("test"): alert for alert in json.load(response)}
    except (OSError, http.client.HTTPException, ValueError, TypeError, KeyError) as error:
        fix = "correct --alertmanager, or leave it out"
        raise UnavailableError(f"cannot read alerts from {alertmanager}: {error}; {fix}") from error
