"""A seed replays a run exactly, although each process hashes strings and bytes in its own way.

As a program, this file prints the whole log of a scenario.
"""

import os
import subprocess
import sys
from itertools import permutations

from support.builders.policies import policy_commands, rule
from support.sim.agents.lab import Lab


def play() -> None:
    """Let hosts with several prefixes and addresses meet, move and restart, under random loss."""
    lab = Lab(seed=7, delay=0.02, agents=0)
    lab.checks_invariants = False
    lab.world.log = lambda *words: print(lab.now, *words)  # type: ignore[method-assign]  # noqa: T201
    lab.network.loss = 0.05
    lab.network.jitter_s = 0.005
    mover = lab.add_host(1, "192.0.2.51", "192.0.2.52", "2001:db8::51", "2001:db8::52")
    router = lab.add_host(2, nat="symmetric", subnets=[f"10.66.{100 + n}.0/24" for n in range(4)])
    lab.add_host(3, nat="change", subnets=[f"10.66.{110 + n}.0/24" for n in range(4)])
    for host in lab.hosts:
        lab.set_peer(host, tags=("all",))
        host.start()
    for host, peer in permutations(lab.hosts, 2):
        host.app.ping_every(0.5, peer.eid, 60)
    lab.run(5)
    mover.move("192.0.2.61")
    lab.enrol(4, "10.66.100.9/32", "10.66.110.9/32")  # Both routers get a hole.
    lab.run(5)
    for command in policy_commands(rule("all", "all", "all", "icmp", "tcp/22")):
        lab.apply(command)
    mover.rotate(9)
    lab.servers[0].restart()
    lab.run(5)
    router.reboot()
    mover.flush_kernel()
    lab.run(5)
    assert lab.is_up()
    lab.revoke(router.number)
    lab.run(5)


def log_with(hash_seed: int) -> list[str]:
    variables = {"PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": os.pathsep.join(sys.path)}
    output = subprocess.check_output([sys.executable, __file__], env=os.environ | variables)
    return output.decode().splitlines()


def test_a_run_does_not_depend_on_the_hash_seed() -> None:
    first = log_with(hash_seed=1)
    assert len(first) > 1000
    for line, replayed in zip(first, log_with(hash_seed=2), strict=True):
        assert line == replayed


if __name__ == "__main__":
    play()
