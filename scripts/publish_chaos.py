"""Put the picture and the figures of a chaos run into benchmarks.md: publish_chaos.py DIRECTORY...

That page shows two runs on the embedded log: the plain scenario's picture, and a fleet's picture
and tables.
"""

import re
import shutil
import sys
from pathlib import Path

from wgmap.errors import ConfigError
from wgmap_chaos.checkers.result import Verdict
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.report import ledger, writing

DOCS = Path(__file__).resolve().parent.parent / "docs"
FLEET_IMAGE = (
    "![Latency, each server's load, and subscribed hosts](../pictures/chaos-fleet.png)\n\n"
)


def publish(directory: Path, docs: Path = DOCS) -> None:
    """Publish the run in a directory; raises ConfigError unless it held on the embedded log."""
    [entry] = ledger.read([directory / ledger.NAME])
    run = entry.run
    if any(result.word != Verdict.HELD for result in entry.results):
        raise ConfigError(f"{directory}: this run has not held; see its report")
    if run.engine != Engine.EMBEDDED:
        raise ConfigError(f"{directory}: the guide shows only runs on the embedded log")
    picture = "chaos-fleet.png" if run.fleet else "chaos.png"
    shutil.copyfile(directory / writing.PLOT, docs / "pictures" / picture)
    if run.fleet:
        origin = f"{writing.describe_lab(run)}; {entry.minutes:.0f} minutes."
        text = f"\n\n{origin}\n\n{FLEET_IMAGE}{writing.fleet_markdown(entry.fleet)}\n"
        section = re.compile(r"(?s)(<!-- fleet -->).*?(<!-- /fleet -->)")
        guide = docs / "internals/benchmarks.md"
        guide.write_text(section.sub(lambda match: match[1] + text + match[2], guide.read_text()))


if __name__ == "__main__":
    try:
        for argument in sys.argv[1:] or sys.exit(__doc__):
            publish(Path(argument))
    except ConfigError as error:
        sys.exit(str(error))
