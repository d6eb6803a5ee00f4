"""A responder's CPU time for a lookup, without a policy and with a rule for each peer.

Two responders with the same peers take turns. Every lookup is allowed, and the verdicts are cached.
"""

from collections.abc import Iterator
from contextlib import ExitStack

from bench import loadgen
from bench.lookups import rate
from bench.policy import tables
from bench.runner import Run
from bench.samples import Sample
from bench.support import fake_replica
from bench.support.processes import forked
from bench.support.usage import Meter
from wgmap_cluster.state.state import State


def measure(run: Run) -> Iterator[Sample]:
    """Measure the CPU time per lookup among 10,000 peers, without and with a policy."""
    size = run.size(10_000, short=10)
    seconds = run.size(1.0, short=0.3)
    policies = {"without": [], "with": tables.policy_rows(tables.many_rules(size, 1000))}
    with (
        run.private_network(),
        run.directory() as programs,
        ExitStack() as stack,
        ExitStack() as replicas,  # They end first, because they fail without their responders.
    ):
        loadgen.compile_programs(programs)
        servers = {}
        for port, (case, policy) in enumerate(policies.items(), rate.PORTS["responder"]):
            directory = stack.enter_context(run.directory())
            rows = [*tables.tagged_rows(size), *policy]
            replicas.enter_context(forked(fake_replica.serve, directory, rows, State()))
            servers[case] = stack.enter_context(rate.start_responder(directory, port))
        for server in servers.values():  # The first turn only fills the caches.
            rate.send_lookups(programs, server, size, 5 * seconds, seed=0)
        for turn in range(run.size(9, short=1)):
            for case, server in servers.items():
                meter = Meter({case: [server.pid]})
                answered, _ = rate.send_lookups(programs, server, size, seconds, seed=turn + 1)
                yield Sample(case, "processor time", 1e6 * meter.cpu_s(case) / answered, "µs")
