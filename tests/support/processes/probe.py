"""Read a daemon's metrics and health checks from its unix socket."""

import http.client
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from support.waiting import TIMEOUT_S


class Probe:
    """An HTTP client for one metrics socket."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def get(self, path: str) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("localhost", timeout=TIMEOUT_S)
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection.sock:
            connection.sock.settimeout(TIMEOUT_S)
            connection.sock.connect(str(self.path))
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def ready(self) -> dict[str, Any]:
        """Return the readiness checks by name; empty if the daemon does not answer."""
        try:
            status, body = self.get("/health/ready")
        except (OSError, http.client.HTTPException):
            return {}
        document = json.loads(body)
        assert (status == 200) == (document["status"] == "ok") == all(document["checks"].values())
        checks: dict[str, Any] = document["checks"]
        return checks

    def well(self) -> bool:
        checks = self.ready()
        return bool(checks) and all(checks.values())

    def metrics(self) -> dict[str, Metric]:
        """Return the metric families by name. A gauge and a counter may share a name."""
        return {family.name: family for family in self._families()}

    def samples(self) -> list[Sample]:
        return [sample for family in self._families() for sample in family.samples]

    def value(self, name: str, **labels: str) -> float:
        samples = self.samples()
        [value] = [
            sample.value for sample in samples if (sample.name, sample.labels) == (name, labels)
        ]
        return value

    def _families(self) -> Iterator[Metric]:
        return iter(text_string_to_metric_families(self.get("/metrics")[1].decode()))
