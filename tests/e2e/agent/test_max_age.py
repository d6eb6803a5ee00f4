"""The bound on rights on a real host. ``tests/sim/test_bound.py`` has its decisions."""

import json
import signal
from pathlib import Path

import pytest

from support.flows import flow
from support.lab import running_lab
from support.netns import Namespace
from support.processes.fleet import contact, fleet, keeps_flowing
from support.signals import kill
from support.waiting import TIMEOUT_S, eventually, wait_until
from wgmap.clock import now, wall_time
from wgmap_agent.host.firewall.lease import GRACE_S
from wgmap_agent.host.firewall.table import table_name

pytestmark = [pytest.mark.netns, pytest.mark.slow]

DAY_S = 86_400
WEEK_S = 7 * DAY_S
LEFT_S = 15
DEAFEN = (
    "add table inet deaf; add chain inet deaf input {{ type filter hook input priority 0; }};"
    ' add rule inet deaf input iifname "{interface}" drop'
)


def lease_s(namespace: Namespace, interface: str) -> int:
    """Return the seconds for which the kernel keeps a tunnel interface open."""
    listing = json.loads(namespace.run("nft", "--json", "list sets inet"))["nftables"]
    [leases] = (each["set"] for each in listing if each.get("set", {}).get("name") == "leases")
    elements = (each["elem"] for each in leases.get("elem", ()))
    return sum(each["expires"] for each in elements if each["val"] == interface)


@pytest.mark.guarantee
def test_the_kernel_ends_unconfirmed_rights_of_peers_and_devices_while_the_agent_is_stopped(
    tmp_path: Path,
) -> None:
    with running_lab(tmp_path, "--servers=1", "--agents=2", "--group=g=a1", "--devices=1") as lab:
        gateway, peer = lab.agent("a1"), lab.agent("a2")
        namespace = Namespace(gateway.netns)
        state = gateway.state_dir / "state.json"

        def answers() -> list[bool]:
            times = lab.ping(peer, gateway, wait_s=1), lab.devices[0].ping(gateway.eids[0], 1)
            return [time is not None for time in times]

        def has_tunnel() -> bool:
            lab.settle()
            ends = (gateway, peer), (peer, gateway)
            return all(
                str(other.eids[0])
                in lab.run(own.netns, "nft", f"list set inet {table_name(own.tun)} up4_32")
                for own, other in ends
            )

        wait_until(lambda: all(answers()), "the peer and the device reach the gateway")
        wait_until(has_tunnel, "no packet needs the agent any more")
        kill(gateway.pids["agent"])
        wait_until(lambda: all(answers()), "they reach it without its agent")
        for interface in (gateway.data_interface, gateway.gateway_interface):
            assert WEEK_S - DAY_S < lease_s(namespace, interface) <= WEEK_S

        saved = json.loads(state.read_text())
        for age in saved["ages"].values():
            age.update(age_s=WEEK_S - LEFT_S, wall_time=wall_time(), uptime_s=now())
        state.write_text(json.dumps(saved))
        namespace.run("nft", DEAFEN.format(interface=gateway.control_interface))
        lab.start_agents("a1")
        wait_until(lambda: lease_s(namespace, gateway.data_interface) < DAY_S, "the age is read")
        kill(lab.agent("a1").pids["agent"])
        wait_until(lambda: not any(answers()), "both rights end", TIMEOUT_S + GRACE_S)

        namespace.run("nft", "delete table inet deaf")
        lab.start_agents("a1")
        wait_until(lambda: all(answers()), "a quorum confirms both again")


@pytest.mark.drill
@pytest.mark.guarantee
async def test_enabling_max_age_cuts_no_tunnel_and_a_start_after_max_age_removes_the_tunnel(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, 0) as bed:
        host = bed.a1
        state = host.directory / "state" / "state.json"
        await contact(bed)
        async with flow(host.namespace, bed.a2.namespace, bed.a2.eids[0]) as going:
            host.write_config([bed.server], {"cache": {"enforce_max_age": True}})
            assert host.process is not None
            host.process.send_signal(signal.SIGHUP)
            await eventually(lambda: lease_s(host.namespace, host.data) <= DAY_S, "it is enforced")
            await keeps_flowing(going)
        assert going.lost == []

        host.kill()
        saved = json.loads(state.read_text())
        saved["ages"]["peers"]["age_s"] = DAY_S
        state.write_text(json.dumps(saved))
        host.namespace.run("nft", DEAFEN.format(interface=host.control))
        host.spawn()
        await eventually(lambda: "rights of peers have expired" in host.log(), "it is logged")
        assert host.counter("now.rights_expired") == 1
        assert host.namespace.run("wg", "show", host.data, "peers").strip() == ""
