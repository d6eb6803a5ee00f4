"""The panels of the Grafana dashboard, and the queries that Grafana would send for them."""

import json
import re
from typing import Any, TypeAlias

from support.processes.monitoring import FILES

Panel: TypeAlias = dict[str, Any]

DASHBOARD: dict[str, Any] = json.loads((FILES / "dashboard.json").read_text())
ROWS: list[Panel] = [panel for panel in DASHBOARD["panels"] if panel["type"] == "row"]
OPEN_PANELS: list[Panel] = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
# Grafana keeps the panels of a collapsed row inside that row.
PANELS: list[Panel] = [*OPEN_PANELS, *(panel for row in ROWS for panel in row["panels"])]
BY_TITLE = {panel["title"]: panel for panel in PANELS}


def queries(*panels: Panel, cluster: str = "") -> list[str]:
    """Return the queries of panels. The variable is empty if no series has the label cluster."""
    targets = (target for panel in panels for target in panel["targets"])
    return [target["expr"].replace("$cluster", cluster) for target in targets]


def metrics_in(text: str) -> set[str]:
    """Return the daemons' metrics that a text names, each histogram by the name of its family."""
    names = re.findall(r"\b(?:wgmap_agent|wgmap_server|process)_\w+", text)
    return {re.sub(r"_(bucket|sum|count)$", "", name) for name in names}
