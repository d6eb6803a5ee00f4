"""End dates and locks in a real kernel, with wg-quick behind a NAT and a pair of gateways.

a1 is a host, and a2 and a3 are the members. tests/sim/test_locks.py has the gateway's decisions.
"""

import asyncio
import json
from collections.abc import Iterator
from contextlib import AsyncExitStack

import dns.message
import pytest

from support.connections import open_socket
from support.lab import Lab, running_lab
from support.signals import kill
from support.waiting import TIME_SCALE, TIMEOUT_S, eventually, wait_until
from wgmap.clock import now
from wgmap_agent.host.firewall.table import GATEWAY_SUFFIX, table_name
from wgmap_chaos.checkers import deadlines
from wgmap_chaos.history.history import History
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.gateways import DOMAIN, PUBLIC_NAME
from wgmap_chaos.lab.topology import RESOLVERS
from wgmap_chaos.workloads import unlocks
from wgmap_chaos.workloads.flow import Flow, OneWayFlow
from wgmap_chaos.workloads.policies import apply_everywhere, rule

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(600 * TIME_SCALE)]
OPTIONS = "--servers=1", "--agents=3", "--group=access=a2,a3", "--devices=2", "--exit", "--patient"
SILENCE_S = 1.0  # the window in which no packet may arrive
UNLOCK_S = round(8 * TIME_SCALE)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("deadlines"), *OPTIONS) as lab:
        yield lab


@pytest.fixture(scope="module")
def address(site: Lab) -> str:
    """The public address of the first device, which has an owner."""
    return asyncio.run(unlocks.give_owner(site, site.devices[0]))


def table(lab: Lab, member: str) -> str:
    return f"inet {table_name(lab.agent(member).tun)}{GATEWAY_SUFFIX}"


def is_open(lab: Lab, member: str, device: StockDevice) -> bool:
    listed = lab.run(
        lab.netns(member), "nft", f"list set {table(lab, member)} open4_32", check=False
    )
    return f"{device.addresses[0]} timeout" in listed


async def lock(lab: Lab, device: StockDevice) -> None:
    await lab.change("POST", f"/v1/devices/{device.name}/lock")
    await asyncio.to_thread(lab.settle)
    await eventually(lambda: not any(is_open(lab, name, device) for name in lab.group.members))


async def wait_for_packets(*flows: Flow) -> None:
    started = now()
    for flow in flows:
        await eventually(lambda flow=flow: max(flow.record.echoed.values(), default=0) > started)


def judge(*records) -> tuple[str, ...]:
    result = deadlines.check(History(unlocks=list(records)))
    assert result.checked
    return result.broken


def answers(device: StockDevice, server: object, name: str) -> dns.message.Message:
    with open_socket(device.netns, str(server), "udp") as sock:
        sock.settimeout(TIMEOUT_S)
        sock.connect((str(server), 53))
        sock.send(dns.message.make_query(name, "A").to_wire())
        return dns.message.from_wire(sock.recv(2000))


@pytest.mark.parametrize("policy", ["", rule("all", ["*"], ["*"], ["*"])], ids=["open", "policy"])
async def test_a_locked_device_reaches_only_a_resolver_and_an_unlocked_one_all(
    site: Lab, address: str, policy: str
) -> None:
    phone, other = site.devices
    await (apply_everywhere(site, policy) if policy else site.change("DELETE", "/v1/policy"))
    await lock(site, phone)
    ends = [(phone.name, name) for name in ("a1", "a2", other.name)]
    flows = [
        OneWayFlow(
            *map(site.netns, pair),
            site.overlay_addresses(pair[1])[family],
            rate=10,
            port=port,
            linger_s=0,
        )
        for port, end in zip((53, 7001, 7002), ends, strict=True)
        for pair in (end, end[::-1])
        for family in (0, 1)
    ]
    async with AsyncExitStack() as stack:
        for flow in flows:
            await stack.enter_async_context(flow)
        await asyncio.sleep(SILENCE_S)
        assert not any(flow.record.echoed for flow in flows)
        assert other.ping(site.agent("a1").eids[0]) is not None
        assert not answers(phone, RESOLVERS[0], f"a1.{DOMAIN}").answer
        for server in RESOLVERS[0], site.agent("a1").eids[0]:
            assert answers(phone, server, PUBLIC_NAME).answer
        assert not any(flow.record.echoed for flow in flows)
    await unlocks.unlock(site, phone, address, 600)
    for target in f"a1.{DOMAIN}", site.agent("a2").eids[1], other.addresses[0]:
        await eventually(lambda target=target: phone.ping(target, 1.0) is not None)
    await site.change("DELETE", "/v1/policy")


@pytest.mark.parametrize("delay_ms", [0, 20])
async def test_a_deadline_outlasts_a_failover_and_a_flush(
    site: Lab, address: str, delay_ms
) -> None:
    phone = site.devices[0]
    [holder] = site.floating.owners()
    [standby] = set(site.group.members) - {holder}
    await lock(site, phone)
    with site.underlay(delay_ms=delay_ms):
        async with unlocks.flowing(site, phone) as flows:
            deadline = await unlocks.unlock(site, phone, address, UNLOCK_S)
            observed = asyncio.create_task(unlocks.observe(phone, flows, deadline))
            await wait_for_packets(*flows)
            await eventually(lambda: is_open(site, standby, phone))
            site.floating.move(standby)
            site.run(site.netns(standby), "nft", f"delete table {table(site, standby)}")
            await eventually(lambda: is_open(site, standby, phone))
            await wait_for_packets(*flows)
            assert not judge(await observed)


@pytest.mark.parametrize("is_planted", [False, True], ids=["sound", "planted fault"])
async def test_the_kernel_keeps_deadlines_without_servers_and_agents(
    site: Lab, address: str, is_planted: bool
) -> None:
    """The planted fault gives the kernel a longer timeout, which the checker must notice."""
    phone, tech = site.devices
    [holder] = site.floating.owners()
    async with (
        unlocks.flowing(site, phone) as flows,
        Flow(tech.netns, site.netns(holder), site.agent(holder).eids[0], rate=10) as of_tech,
    ):
        site.wgmap("peer", "set", tech.name, f"--until={UNLOCK_S}s")
        deadline = await unlocks.unlock(site, phone, address, UNLOCK_S)
        observed = asyncio.create_task(unlocks.observe(phone, flows, deadline))
        await eventually(lambda: is_open(site, holder, phone) and is_open(site, holder, tech))
        await asyncio.to_thread(site.settle)
        await wait_for_packets(*flows)
        kill(*site.pids("ms1"), *(site.agent(name).pids["agent"] for name in site.group.members))
        try:
            if is_planted:
                element = f"element {table(site, holder)} open4_32 {{ {phone.addresses[0]}"
                site.run(
                    site.netns(holder), "nft", f"delete {element} }}; add {element} timeout 1h }}"
                )
            await wait_for_packets(*flows, of_tech)
            assert bool(judge(await observed)) == is_planted
            assert max(of_tech.record.echoed.values()) < deadline + deadlines.SLACK_S
        finally:
            site.start_servers("ms1")
            site.start_agents(*site.group.members)
            site.wait_until_healthy()
    site.wgmap("peer", "set", tech.name, "--no-until")
    await eventually(lambda: not is_open(site, holder, phone))
    tech.down()
    tech.up()
    await eventually(lambda: tech.ping(site.agent("a1").eids[0], 1.0) is not None)


def test_a_host_is_suspended_at_its_date(site: Lab) -> None:
    host, member, _ = site.file.agents
    assert site.ping(host, member) is not None
    site.wgmap("peer", "set", host.name, "--until=2s")
    wait_until(lambda: json.loads(site.wgmap("peer", "show", host.name, "--json"))["suspended"])
    site.settle()
    assert site.ping(host, member, member.eids[0], SILENCE_S) is None
