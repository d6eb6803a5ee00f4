"""``wgmap test-alert``: raises an alert, and follows it as far as this host can see."""

import argparse
import http.client
import json
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

from wgmap.cli import checks
from wgmap.cli.checks import Finding, failed, passed
from wgmap.clock import now
from wgmap.errors import ConfigError, UnavailableError
from wgmap_cluster.cli import texts
from wgmap_cluster.cli.client import READ_S, Client
from wgmap_cluster.cli.commands import Report

ALERT, PATH = "WgmapTestAlert", "/v1/test-alert"
POLL_S = 0.5


def send(client: Client, options: argparse.Namespace) -> Report:
    """Raise the test alert; FAILED where it gets stuck. Raises WgmapError."""
    if options.alertmanager:
        _alerts(options.alertmanager)  # a mistyped address is to wake nobody
    found = list(_steps(client, options.alertmanager, options.timeout_s))
    text, code = checks.text(found), checks.exit_code(found)
    if not code:
        text += f"\nNow check that {ALERT} reaches the person on call."
    return Report([step._asdict() for step in found], text, code)


def _steps(client: Client, alertmanager: str | None, timeout_s: float) -> Iterator[Finding]:
    raised = client.change("POST", PATH)
    yield passed("server", f"raised {ALERT} for {texts.duration(raised['left_s'])}")

    client.progress.say("waiting until Prometheus scrapes this server")
    if not _poll(lambda: client.get(PATH)["scraped"], timeout_s):
        advice = "check this server under Status > Targets in Prometheus, and the firewall"
        yield failed("scrape", f"nothing fetched the metrics within {timeout_s} s", advice)
        return
    yield passed("scrape", "the metrics were fetched")
    if not alertmanager:
        return

    client.progress.say("waiting until the alert reaches Alertmanager")
    alert = _poll(lambda: _alerts(alertmanager).get(raised["test"]), timeout_s)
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
    """Return the first true result, or the last one."""
    end = now() + timeout_s
    while not (result := fetch()) and now() < end:
        time.sleep(POLL_S)
    return result


def _alerts(alertmanager: str) -> dict[str, Any]:
    """Return the test alerts that an Alertmanager has, by their label."""
    if not alertmanager.startswith(("http://", "https://")):
        raise ConfigError("--alertmanager: expected a URL, such as http://HOST:9093")
    url = f"{alertmanager.rstrip('/')}/api/v2/alerts?filter=alertname%3D{ALERT}"
    try:
        with urllib.request.urlopen(url, timeout=READ_S) as response:  # noqa: S310  # see above
            return {alert["labels"].get("test"): alert for alert in json.load(response)}
    except (OSError, http.client.HTTPException, ValueError, TypeError, KeyError) as error:
        fix = "correct --alertmanager, or leave it out"
        raise UnavailableError(f"cannot read alerts from {alertmanager}: {error}; {fix}") from error
