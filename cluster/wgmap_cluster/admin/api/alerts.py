"""The test alert, with which an operator checks that alerts reach the person on call."""

import secrets

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.errors import ConflictError
from wgmap_cluster.admin.api.route import Barrier, Route
from wgmap_cluster.state.rows import Role

DURATION_S = 420.0  # longer than Alertmanager may delay an alert (group_interval: 5 min)


class DrillView(TypedDict):
    """A test alert."""

    test: str  # the value of its label "test"; Alertmanager would not repeat an identical alert
    scraped: bool  # whether the metrics were fetched since the alert was raised
    left_s: float  # 0 if no test alert is active


class TestAlert:
    """The handlers of /v1/test-alert. A new alert replaces the previous one.

    The alert is a metric of this server, so it takes the same route as a real alert.
    """

    def __init__(self, *, has_metrics: bool) -> None:
        self._has_metrics = has_metrics
        self._label = ""
        self._ends_at = 0.0
        self._scraped = False

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/test-alert", self.show_test_alert, Role.READ),
            Route(
                "POST",
                "/v1/test-alert",
                self.raise_test_alert,
                Role.OPERATE,
                barrier=Barrier.OPTIONAL,
            ),
        ]

    def raise_test_alert(self) -> DrillView:
        """Raise the alert WgmapTestAlert on this server for seven minutes."""
        if not self._has_metrics:
            raise ConflictError("this server exports no metrics: set metrics.listen, and reload it")
        self._label = secrets.token_hex(4)
        self._ends_at = now() + DURATION_S
        self._scraped = False
        return self.show_test_alert()

    def show_test_alert(self) -> DrillView:
        """Show this server's test alert."""
        left_s = max(0.0, self._ends_at - now())
        return {"test": self._label, "scraped": self._scraped, "left_s": left_s}

    def scrape(self) -> dict[str, float]:
        """Return the values of the metric by label, and record that they were fetched."""
        if now() >= self._ends_at:
            return {}
        self._scraped = True
        return {self._label: 1}
