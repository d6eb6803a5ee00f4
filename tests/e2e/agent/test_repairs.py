"""The agent restores every route, address, rule and peer that another program removes."""

import asyncio
import itertools
import re
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

import pytest

from support.lanes import drill
from support.processes.agents import AgentHost
from support.processes.fleet import contact, fleet
from support.waiting import eventually
from wgmap.net.nftables.nftsets import PrefixSet
from wgmap_agent.core.types import Interface, Kind, State, StateChange, StateKey
from wgmap_agent.host.firewall.table import table_name
from wgmap_agent.host.kernel import Kernel, open_kernel

pytestmark = pytest.mark.netns

# The agent also compares everything once a minute. A shorter timeout shows that it noticed the
# change itself.
NOTICED_S = 20.0
TABLE = 4342
T = TypeVar("T")
# These scripts change a value without removing its entry. $0 is the data interface, $1 the TUN.
CHANGES = (
    "wg set $0 peer $(wg show $0 peers) allowed-ips 10.66.99.0/24",
    "wg set $0 peer $(wg show $0 peers) persistent-keepalive 7",
    "wg set $0 fwmark 0",
    "ip link set $0 mtu 1300",
    "nft add rule inet wgmap_$1 established accept",
    "nft add element inet wgmap_$1 blocked6_128 { fd00::1 }",
)


class Host:
    """The agent's state on its host, as another program sees it."""

    def __init__(self, agent: AgentHost) -> None:
        names = zip(("tun", "control", "data"), agent.interfaces, strict=True)
        self.agent = agent
        self.names = {Interface(kind): name for kind, name in names}

    def _in_kernel(self, action: Callable[[Kernel], Awaitable[T]]) -> T:
        """Run an action in another thread, because this thread's event loop is busy."""

        async def act() -> T:
            async with open_kernel(self.names, TABLE) as kernel:
                return await action(kernel)

        def run() -> T:
            with self.agent.namespace.entered():
                return asyncio.run(act())

        with ThreadPoolExecutor(1) as pool:
            return pool.submit(run).result()

    def state(self) -> State:
        """Return the kernel's state, and the devices and peers from ``wg`` without counters."""

        async def read(kernel: Kernel) -> State:
            return await kernel.read() | kernel.firewall.read_elements()

        state = self._in_kernel(read)
        ruleset = self.agent.namespace.run("nft", "--terse", "list ruleset")
        ruleset = re.sub(r"\t# count \d+", "", ruleset)  # nft 1.1.6 counts a set's elements.
        state[Kind.FIREWALL, table_name(self.agent.tun)] = sorted(ruleset.splitlines())
        for device in (Interface.CONTROL, Interface.DATA):
            shown = self.agent.namespace.run("wg", "show", self.names[device], "dump")
            own, *peers = (line.split("\t") for line in shown.splitlines())
            state[Kind.WIREGUARD, device] = own
            for key, _, endpoint, prefixes, *_, keepalive in peers:
                state[Kind.PEER, (device, key)] = endpoint, {*prefixes.split(",")}, keepalive
        return state

    def times_set(self, kind: Kind) -> int:
        """Count the agent's log messages about setting an entry of this kind."""
        return self.agent.log().count(f" set kind={kind} ")

    def remove(self, entry: StateKey, value: object) -> None:
        """Remove an entry, or change it if it cannot be removed."""
        run = self.agent.namespace.run
        match entry:
            case Kind.LINK, Interface() as one:
                run("ip", "link", "set", self.names[one], "down")
            case Kind.WIREGUARD, Interface() as one:
                run("wg", "set", self.names[one], "listen-port", "0", "private-key", "/dev/null")
            case Kind.PEER, (device, key):
                run("wg", "set", self.names[device], "peer", str(key), "remove")
            case Kind.FIREWALL, _:
                run("nft", "flush", "ruleset")
            case Kind.REDIRECT, Interface() as one:
                run("tc", "qdisc", "delete", "dev", self.names[one], "clsact")
            case (Kind.UP | Kind.OWNER) as kind, prefix:
                target = f"inet {table_name(self.agent.tun)} {PrefixSet.of(kind, prefix).name}"
                run("nft", f"delete element {target} {{ {prefix.network_address} }}")
            case _:
                self._in_kernel(lambda kernel: kernel.apply(StateChange(*entry, value, None)))


def chosen(state: State, *, each: bool) -> Iterator[tuple[StateKey, object]]:
    """Yield the kernel entries to remove: all with ``each``, and otherwise one of each kind."""
    for _, some in itertools.groupby(
        sorted(state, key=lambda entry: entry[0]), lambda item: item[0]
    ):
        for entry in itertools.islice(some, None if each else 1):
            yield entry, state[entry]


@pytest.mark.parametrize("each", [False, *drill(True)])
async def test_kernel_state_that_another_program_removes_is_restored(
    tmp_path: Path, each: bool
) -> None:
    async with fleet(tmp_path, 0) as bed:
        await contact(bed)
        host = Host(bed.a1)

        def is_in_use() -> bool:
            rules = bed.a1.namespace.run("nft", "list ruleset")
            return all(f"@{PrefixSet.of(Kind.UP, wide).name}" in rules for wide in bed.a2.prefixes)

        await eventually(is_in_use, "the tunnel is in use")
        before = host.state()
        assert {kind for kind, _ in before} == set(Kind) - {Kind.BLOCKED}, "nothing removes a kind"

        def is_repaired(kind: Kind, times_before: int) -> bool:
            # The count proves the removal, which may be repaired before the test can look.
            return host.times_set(kind) > times_before and host.state() == before

        for entry, value in chosen(before, each=each):
            kind = entry[0]
            times_before = host.times_set(kind)
            host.remove(entry, value)
            await eventually(partial(is_repaired, kind, times_before), str(entry), NOTICED_S)
        for script in CHANGES:
            bed.a1.namespace.run("sh", "-ec", script, bed.a1.data, bed.a1.tun)
            await eventually(lambda: host.state() == before, script, NOTICED_S)
        await contact(bed)
