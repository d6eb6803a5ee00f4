"""The features of wgmap work in a signed tenant: each once on real hosts, with a server on etcd.

The tests share a lab, whose cluster the last one replaces.
"""

import asyncio
import json
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.lab import Lab, program, running_lab
from support.signals import kill, terminate
from support.waiting import wait_until
from wgmap.config import to_toml
from wgmap_chaos.lab import founding
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import PRINTER, PUBLIC
from wgmap_chaos.workloads import by_name, nat_paths
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.slow]

PATIENCE_S = 90.0


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """A pair of gateways with a LAN, a3 and a4 behind NATs that need the relay, and a bare host."""
    cluster = ("--signed", "--patient", "--servers=1", "--engine=etcd")
    hosts = ("--agents=4", "--hosts=1", "--nat=a3=keep", "--nat=a4=symmetric")
    group = ("--group=access=a1,a2", "--lan", "--exit")
    with running_lab(tmp_path_factory.mktemp("signed"), *cluster, *hosts, *group) as running:
        yield running


@pytest.mark.guarantee
@pytest.mark.parametrize("delay_ms", [0, 20])
def test_the_first_packet_to_an_address_or_a_name_is_answered(lab: Lab, delay_ms: int) -> None:
    source, target = lab.file.agents[:2]
    with lab.underlay(delay_ms=delay_ms):
        for address in target.eids:
            lab.settle()
            lab.forget(source, target)
            assert lab.ping(source, target, address) is not None
        lab.settle()
        lab.forget(source, target)
        assert by_name.through_wgmap_ms(source, target) is not None


async def test_two_signed_hosts_connect_through_the_relay(lab: Lab) -> None:
    source, target = lab.file.agents[2:]
    async with nat_paths.flowing(source, target):
        assert nat_paths.tunnel(source, target)["path"] == "relay"


def test_a_phone_and_a_lan_are_reached_through_either_router(lab: Lab) -> None:
    host = lab.agent("a3")
    phone = lab.add_device()
    for member in lab.group.members:
        phone.down()  # Otherwise it might notice the loss of its session only after 15 s.
        lab.floating.move(member)
        wait_until(lambda: first_reply_ms(host.netns, str(PRINTER), 1.0), "the LAN", PATIENCE_S)
        phone.up()
        wait_until(lambda: phone.ping(f"a3.{DOMAIN}", 1.0), f"the phone at {member}", PATIENCE_S)


def test_a_host_rotates_its_key_and_uses_the_exit(lab: Lab) -> None:
    host = lab.agent("a3")
    agent = (program("wgmap-agent"), f"--socket={host.socket}")
    lab.run(host.netns, *agent, "rotate-key")
    lab.run(host.netns, *agent, "exit-node", "use", lab.group.name)

    def is_up() -> bool:
        return ": up" in lab.run(host.netns, *agent, "exit-node", "show", check=False)

    wait_until(is_up, "the exit is up", PATIENCE_S)
    wait_until(lambda: first_reply_ms(host.netns, str(PUBLIC[0]), 1.0), "a reply", PATIENCE_S)


@pytest.mark.drill
async def test_a_flow_loses_no_packet_during_two_certificate_renewals_and_an_agent_crash(
    lab: Lab,
) -> None:
    source, target = lab.file.agents[:2]
    proofs = {proof(lab, target.name)}
    async with Flow(source.netns, target.netns, target.eids[0], linger_s=8.0) as flow:
        await nat_paths.steady(flow.record)
        for _ in range(2):
            await asyncio.to_thread(lab.wgmap, "trust", "renew")
            await asyncio.to_thread(lab.settle)
            proofs.add(await asyncio.to_thread(proof, lab, target.name))
        await asyncio.to_thread(kill, target.pids["agent"])
        await asyncio.to_thread(lab.start_agents, target.name)
        await lab.wait_until_registered(target.name)
        await asyncio.to_thread(lab.settle)
        await nat_paths.steady(flow.record)
    assert len(proofs) == 3, "the host has registered each new certificate"
    assert flow.record.lost == []


def proof(lab: Lab, name: str) -> str:
    return str(json.loads(lab.wgmap("peer", "show", name, "--json"))["proof"])


def test_after_a_restore_a_new_host_joins_and_reaches_an_existing_host(
    lab: Lab, tmp_path: Path
) -> None:
    """The ledger and the hosts are a renewal ahead of the backup."""
    [server] = lab.file.servers
    [newcomer] = lab.file.hosts
    old = lab.agent("a1")
    backup = str(tmp_path / "backup")
    lab.wgmap("backup", backup)
    lab.wgmap("trust", "renew")
    lab.settle()

    terminate(server.pids["supervisor"])
    settings = tomllib.loads(server.config.read_text())
    server.config.write_text(to_toml({**settings, "etcd": lab.etcd.settings("/wgmap-2/")}))
    for path in server.state_dir.iterdir():
        if path.suffix != ".key" and not path.is_dir():
            path.unlink()
    founding.init(server.netns, server.config)
    lab.start_servers()
    lab.wgmap("restore", backup)
    lab.wgmap("trust", "renew")

    assert "This host is shop" in lab.join(newcomer, lab.wgmap("invite", "shop"))
    asyncio.run(lab.movers[old.name].move())  # An idle agent would ask only after two minutes.
    address = str(old.eids[0])
    wait_until(lambda: first_reply_ms(newcomer.netns, address, 1.0), "a reply", PATIENCE_S)
