"""How long an agent takes to set again what another program has removed, by its number of tunnels.

The test bed is that of ``agent_scale.py``. A time includes the commands that remove and that look,
and ``wg show`` takes a tenth of a second at 10,000 peers. Needs root. Prints Markdown, and writes
CSV.
"""

import os
import random
import signal
import statistics
import sys
import time
from collections.abc import Sequence

import measured
import results
from agent_scale import GROWTH_WINDOW, Bench, ground
from clients.members import members
from measured import Value, pick

from wgmap.net.rtnetlink import PROTOCOL
from wgmap_agent.core.reconcile import QUIET_S
from wgmap_chaos.lab import shell

# What is removed, and a command whose output is as before when it is back. $0 is the TUN, $1 the
# data and $2 the control interface, $3 the key of a peer.
HOST = {
    "routes": (
        f"ip route flush table all proto {PROTOCOL} dev $0",
        "ip route show table all dev $0",
    ),
    "policy rules": (f"ip rule flush protocol {PROTOCOL}", "ip rule | sort"),
    "addresses": ("ip addr flush dev $2", "ip -o addr show $2 | sort"),
    "link, set down": ("ip link set $0 down", "ip route show table all dev $0"),
    "MTU": ("ip link set $1 mtu 1300", "ip link show $1"),
    "sysctl": (
        "sysctl -w net.ipv4.conf.$1.rp_filter=1",
        "sysctl -n net.ipv4.conf.$1.rp_filter | grep -cx 1",
    ),
    "firewall rules": ("nft flush ruleset", "nft --terse list ruleset"),
    "control device: peer": ("wg set $2 peer $(wg show $2 peers) remove", "wg show $2 peers"),
    "control device: key": ("wg set $2 private-key /dev/null", "wg show $2 public-key"),
    "data device: peer": ("wg set $1 peer $3 remove", "wg show $1 peers | grep -cF $3"),
    "data device: port": ("wg set $1 listen-port 0", "wg show $1 listen-port"),
    "the TUN, deleted": ("ip link delete $0", "ip route show table all dev $0 2>&1"),
    "a WireGuard interface, deleted": ("ip link delete $2", "wg show $2 peers 2>&1"),
}
AT_REST_S = (6.0, 11.0)
WAIT = (
    'before=$({look}); date +%s.%N; {remove} >/dev/null || exit; until [ "$({look})" = "$before" ];'
    " do sleep 0.01; done; date +%s.%N"
)


def run(bench: Bench, script: str, peer: str = "") -> str:
    """Run a script on the agent's host; raises LabError."""
    agent = bench.agent
    names = agent.tun, agent.data_interface, agent.control_interface, peer
    return shell.run(shell.inside(agent.netns, ["sh", "-c", script, *names]))


def prepare(bench: Bench) -> None:
    """Give the agent a reason for policy rules and for firewall rules."""
    agent = bench.agent
    agent.config.write_text(f"{agent.config.read_text()}\n[underlay]\nfwmark = 30583\n")
    os.kill(bench.groups()["agent"][0], signal.SIGHUP)
    run(bench, "ip link add docker0 up type bridge")
    run(
        bench, "until ip rule | grep -q fwmark && nft list chains | grep -q nat; do sleep 0.1; done"
    )


def measure(bench: Bench, sizes: Sequence[int], turns: int) -> None:
    """Grow to each size, and remove each thing in every turn."""
    peers = members(0, max(sizes))
    prepare(bench)
    for former, size in zip((0, *sizes), sizes, strict=False):
        eids = [one.eid for one in peers[former:size]]
        bench.contacts("growth", former, eids, GROWTH_WINDOW, {})
        for _ in range(turns):
            time.sleep(QUIET_S)  # else the agent backs off, as from a program that fights it
            peer = run(bench, "wg show $1 peers").split()[0]
            for name, (remove, look) in HOST.items():
                # After a repair the agent reads devices more often, and after a deletion it waits.
                if "device" in name or "deleted" in name:
                    time.sleep(random.uniform(*AT_REST_S))  # noqa: S311  # anywhere between two
                began, ended = run(bench, WAIT.format(remove=remove, look=look), peer).split()
                bench.note("repair", size, "agent", name, float(ended) - float(began), unit="s")


def table(values: Sequence[Value], sizes: Sequence[int]) -> str:
    """Return the median and the longest time of each thing as Markdown."""

    def cell(name: str, size: int) -> str:
        times = [one.value for one in pick(values, figure=name, peers=size)]
        return f"{statistics.median(times):.2f} / {max(times):.2f}"

    head = " | ".join(f"{size:,} tunnels: median / worst (s)" for size in sizes)
    rows = ((name, *(cell(name, size) for size in sizes)) for name in HOST)
    return results.markdown(f"removed | {head}", rows)


def main() -> int:
    """Measure, and write the results."""
    parser = results.parser(__doc__, "repairs")
    parser.add_argument("--tunnels", type=int, nargs="+", default=[10, 1000, 10_000])
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    with ground(max(options.tunnels), 0.0, servers=1) as bench:
        measure(bench, options.tunnels, options.turns)
    results.publish(options, table(bench.values, options.tunnels), bench.values, measured.write)
    return 0


if __name__ == "__main__":
    sys.exit(main())
