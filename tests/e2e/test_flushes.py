"""Another program flushes the ruleset again and again, on a server, a host and a gateway."""

from pathlib import Path

import psutil
import pytest

from support.builders.policies import rule
from support.lab import running_lab
from support.netns import Namespace, paused
from support.waiting import TIME_SCALE, TIMEOUT_S, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(600 * TIME_SCALE)]
OPTIONS = "--servers=1", "--agents=2", "--group=access=a1", "--devices=1"
FLUSHES = 10
# Servers and hosts also compare their tables once a minute. A shorter timeout shows that they have
# noticed the flush itself.
NOTICED_S = TIMEOUT_S / 2


def tables_with_rules(host: Namespace) -> set[str]:
    """Return the tables that see packets. One that has only sets does not count."""
    tables = f"\n{host.run('nft', '--terse', 'list ruleset')}".split("\ntable ")[1:]
    return {table.split()[1] for table in tables if " hook " in table}


@pytest.mark.guarantee
def test_every_nftables_table_is_restored_after_each_flush(tmp_path: Path) -> None:
    with running_lab(tmp_path, *OPTIONS) as lab:
        policy = tmp_path / "policy.toml"
        policy.write_text(rule("all", "*", "*", "icmp"))
        lab.wgmap("policy", "apply", str(policy), "--yes")
        server, gateway, host = (Namespace(lab.netns(name)) for name in ("ms1", "a1", "a2"))

        def has(namespace: Namespace, *suffixes: str) -> bool:
            tables = tables_with_rules(namespace)
            return all(any(table.endswith(suffix) for table in tables) for suffix in suffixes)

        wait_until(lambda: has(server, "_control"), "the server's table")
        wait_until(lambda: has(host, "_names", "_access"), "the host's tables")
        wait_until(lambda: has(gateway, "_names", "_access", "_gateway", "_pairs"), "the gateway's")
        wanted = {each.name: tables_with_rules(each) for each in (server, gateway, host)}

        def missing() -> set[str]:
            return set[str]().union(
                *(tables - tables_with_rules(Namespace(name)) for name, tables in wanted.items())
            )

        for _ in range(FLUSHES):
            for namespace in (server, gateway, host):
                namespace.run("nft", "flush ruleset")
            wait_until(lambda: not missing(), lambda: f"{missing()} return", NOTICED_S)
        # Elements follow the rules. The gateway rejects a reply to a device that its set lacks.
        target = lab.agent("a2").eids[0]
        wait_until(lambda: lab.devices[0].ping(target, 1.0), "the gateway's elements are back")

        pid = lab.agent("a1").pids["agent"]
        assert pid is not None
        owned = {table for table in wanted[gateway.name] if table.endswith("_owned")}
        # The agent finds the loss and the signal together. The host's own tables stay, because
        # their repair would delay the exit.
        with paused(pid):
            for table in wanted[gateway.name]:
                if table.endswith(("_gateway", "_pairs")):
                    gateway.run("nft", f"delete table inet {table}")
            psutil.Process(pid).terminate()
        wait_until(lambda: not owned & tables_with_rules(gateway), "the owned twins end")
        assert missing() == owned
        [name] = (table for table in wanted[gateway.name] if table.endswith("_gateway"))
        assert "elements" in gateway.run("nft", f"list set inet {name} present4_32")
