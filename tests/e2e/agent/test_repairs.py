"""The agent restores every route, address, rule and peer that another program removes."""

import itertools
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from support.flows import exchange
from support.lanes import slow
from support.processes.agents import AgentHost
from support.processes.fleet import Fleet, fleet
from support.waiting import eventually
from wgmap_agent.core.types import Entry, Interface, Kind, State, StateChange
from wgmap_agent.host.kernel import Kernel

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300)]

# The agent also compares everything once a minute. A shorter timeout shows that it noticed the
# change itself.
NOTICED_S = 20.0
TABLE = 4342
MARKED = {"underlay": {"fwmark": 4242, "table": TABLE}}  # without a mark there are no policy rules
# These scripts change a value without removing its entry. $0 is the data interface.
CHANGES = (
    "wg set $0 peer $(wg show $0 peers) allowed-ips 10.66.99.0/24",
    "wg set $0 peer $(wg show $0 peers) persistent-keepalive 7",
    "wg set $0 fwmark 0",
    "ip link set $0 mtu 1300",
    "sysctl -w net.ipv4.conf.$0.rp_filter=1",
)


class Host:
    """The agent's state on its host, as another program sees it."""

    def __init__(self, agent: AgentHost) -> None:
        names = zip(("tun", "control", "data"), agent.interfaces, strict=True)
        self.agent = agent
        self.names = {Interface(kind): name for kind, name in names}
        with agent.namespace.entered():
            self.kernel = Kernel(self.names, TABLE)

    def state(self) -> State:
        """Return the kernel's state, and the devices and peers from ``wg`` without counters."""
        with self.agent.namespace.entered():  # /proc/sys is that of the reader
            state = self.kernel.read()
        for device in (Interface.CONTROL, Interface.DATA):
            shown = self.agent.namespace.run("wg", "show", self.names[device], "dump")
            own, *peers = (line.split("\t") for line in shown.splitlines())
            state[Kind.DEVICE, device] = own
            for key, _, endpoint, prefixes, *_, keepalive in peers:
                state[Kind.PEER, (device, key)] = endpoint, {*prefixes.split(",")}, keepalive
        return state

    def times_set(self, kind: Kind) -> int:
        """Count the agent's log messages about setting an entry of this kind."""
        return self.agent.log().count(f" set kind={kind} ")

    def remove(self, entry: Entry, value: object) -> None:
        """Remove an entry, or change it if it cannot be removed."""
        run = self.agent.namespace.run
        match entry:
            case Kind.LINK, Interface() as one:
                run("ip", "link", "set", self.names[one], "down")
            case Kind.DEVICE, Interface() as one:
                run("wg", "set", self.names[one], "listen-port", "0", "private-key", "/dev/null")
            case Kind.PEER, (device, key):
                run("wg", "set", self.names[device], "peer", str(key), "remove")
            case Kind.FIREWALL, _:
                run("nft", "flush", "ruleset")
            case _:
                with self.agent.namespace.entered():
                    self.kernel.apply(StateChange(*entry, value, None))


def chosen(state: State, *, each: bool) -> Iterator[tuple[Entry, object]]:
    """Yield the entries to remove: all with ``each``, and otherwise one of each kind."""
    for _, some in itertools.groupby(
        sorted(state, key=lambda entry: entry[0]), lambda item: item[0]
    ):
        for entry in itertools.islice(some, None if each else 1):
            yield entry, state[entry]


async def contact(bed: Fleet) -> None:
    for target in bed.a2.eids:
        assert (await exchange(bed.a1.namespace, bed.a2.namespace, target, 5)).lost == []


@pytest.mark.parametrize("each", [False, *slow(True)])
async def test_what_others_remove_is_set_again(tmp_path: Path, each: bool) -> None:
    async with fleet(tmp_path, 0, sections=MARKED) as bed:
        bed.a1.namespace.ip("link", "add", "docker0", "type", "bridge")  # for NAT rules
        await contact(bed)
        host = Host(bed.a1)
        with closing(host.kernel):
            routes = {(Kind.ROUTE, prefix) for prefix in bed.a2.prefixes}
            late = {*routes, (Kind.FIREWALL, host.kernel.firewall.name)}
            await eventually(lambda: late <= host.state().keys(), "the tunnel is in use")
            before = host.state()
            assert {kind for kind, _ in before} == set(Kind), "a kind that nothing here removes"

            def is_repaired(kind: Kind, times_before: int) -> bool:
                # The count proves the removal, which may be repaired before the test can look.
                return host.times_set(kind) > times_before and host.state() == before

            for entry, value in chosen(before, each=each):
                kind = entry[0]
                times_before = host.times_set(kind)
                host.remove(entry, value)
                await eventually(partial(is_repaired, kind, times_before), str(entry), NOTICED_S)
            for script in CHANGES:
                bed.a1.namespace.run("sh", "-ec", script, host.names[Interface.DATA])
                await eventually(lambda: host.state() == before, script, NOTICED_S)
        await contact(bed)
