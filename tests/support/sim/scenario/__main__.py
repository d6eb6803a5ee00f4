"""Play the random scenario with one seed after another, and print each failure."""

import argparse
import itertools
import logging
import sys
import time
import traceback
from unittest.mock import patch

from support.sim.scenario.play import play


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first one")
    parser.add_argument("--minutes", type=float, default=10.0, help="0 plays a single seed")
    options = parser.parse_args()
    logging.disable()
    # As in tests, work is free: a tenant's budget would otherwise follow this machine's speed.
    patch("wgmap_cluster.runtime.rate_limit.thread_time", float).start()
    end = time.monotonic() + 60 * options.minutes
    played = 0
    failed = []
    for seed in itertools.count(options.seed):
        try:
            play(seed)
        except Exception:  # noqa: BLE001  # Any exception of the product is a finding.
            traceback.print_exc()
            failed.append(seed)
        played += 1
        if time.monotonic() >= end:
            break
    sys.stdout.write(f"{played} seeds from {options.seed} on; failed: {failed or 'none'}\n")
    return 1 if failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
