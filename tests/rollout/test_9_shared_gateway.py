"""A shared gateway from the inventory, with keepalived, and a device on the spare machine.

These tests have machines of their own, so this file also runs alone.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import releases
from rollout.fleet import SERVERS, SETTLED_S, Fleet
from rollout.gateways import CLOSE_API, ONLY_GATEWAYS, OPEN_API, SEATS, GatewayFleet
from rollout.plays import OVERWRITE
from rollout.site import Site
from wgmap_agent.shared_gateway.supervisor.worker_client import MAX_SILENCE_S

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
WORKER = "wgmap-tenants-worker@0-24"


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[GatewayFleet]:
    with Site() as site:
        yield GatewayFleet(site, packages, SERVERS)


def is_healthy(fleet: Fleet) -> bool:
    return fleet.on("ms1", "wgmap status --check > /dev/null; echo $?") == "0"


def tokens(fleet: Fleet) -> dict[int, str]:
    """Return the names of the shared gateway's API tokens by seat."""
    listed = json.loads(fleet.on("ms1", "wgmap --json token list"))
    return {token["seat"]: token["name"] for token in listed if token["gateway"]}


def wait_for_new_worker(fleet: Fleet, name: str, pid: str, deadline_s: float = SETTLED_S) -> None:
    fleet.until(
        lambda: fleet.property(name, WORKER, "MainPID") not in ("0", pid),
        f"the tenant has a new worker on {name}",
        deadline_s,
    )


def test_a_new_tenants_device_connects_to_a_deployed_pair(fleet: GatewayFleet) -> None:
    output = fleet.play("deploy").output
    for secret in fleet.on("a2", "cat /etc/wgmap/tenants.key /etc/wgmap/tenants.token").split():
        assert secret not in output
    fleet.until(lambda: len(fleet.owners()) == 1, "one machine has the address")
    fleet.connect_phone(fleet.add_tenant("acme"))


def test_a_dead_gateway_pair_degrades_the_status_and_a_deployment_repairs_it(
    fleet: GatewayFleet,
) -> None:
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy")
    fleet.on("a2", "systemctl stop wgmap-tenants && rm /etc/wgmap/tenants.token")
    fleet.on("a3", "systemctl stop wgmap-tenants")
    fleet.until(lambda: not is_healthy(fleet), "the status fails", 3 * SETTLED_S)
    assert fleet.on("ms1", "wgmap status", check=False).startswith("degraded")
    fleet.on("ms1", "wgmap status --check --servers-only")
    fleet.play("deploy", *ONLY_GATEWAYS)
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy again")
    fleet.check_phone()


def test_a_frozen_worker_is_restarted(fleet: GatewayFleet) -> None:
    [owner] = fleet.owners()
    pid = fleet.property(owner, WORKER, "MainPID")
    fleet.on(owner, f"kill -STOP {pid}")
    wait_for_new_worker(fleet, owner, pid, MAX_SILENCE_S + SETTLED_S)
    fleet.check_phone()


def test_an_upgrade_restarts_the_workers_and_keeps_the_tenants_interfaces(
    fleet: GatewayFleet,
) -> None:
    index = "ip netns exec wgmap-tenant-0 cat /sys/class/net/wgm-gateway/ifindex"
    interfaces = {name: fleet.on(name, index) for name in SEATS}
    pids = {name: fleet.property(name, WORKER, "MainPID") for name in SEATS}
    owners = fleet.owners()
    fleet.play("upgrade", *ONLY_GATEWAYS, "-e", f"common_version={releases.NEXT}")
    for name in SEATS:
        assert fleet.version(name) == releases.NEXT
        wait_for_new_worker(fleet, name, pids[name])
    fleet.check_phone()
    assert {name: fleet.on(name, index) for name in SEATS} == interfaces
    assert fleet.owners() == owners


def test_gateway_machines_learn_of_a_tenant_when_only_a_replaced_server_is_up(
    fleet: GatewayFleet,
) -> None:
    """The replaced server has a new API certificate, which the playbook must distribute."""
    certificate = fleet.on("ms2", "cat /etc/wgmap/api.crt")
    fleet.site.kill("ms2")
    fleet.site.wipe("ms2")
    fleet.site.boot(["ms2"])
    fleet.play("replace_server", "-e", "server=ms2")
    assert fleet.on("ms2", "cat /etc/wgmap/api.crt") != certificate
    others = "ms1", "ms3"
    for name in others:
        fleet.on(name, CLOSE_API)
    try:
        fleet.add_tenant("bolt")
        fleet.until(
            lambda: all(fleet.on(name, "ip netns").count("wgmap-tenant-") == 2 for name in SEATS),
            "both machines serve the new tenant",
        )
    finally:
        for name in others:
            fleet.on(name, OPEN_API)


def test_a_hand_off_from_the_inventory_leads_a_tenant_without_devices_to_its_router(
    fleet: GatewayFleet,
) -> None:
    fleet.on("ms1", "wgmap tenant add cove --overlay 10.66.0.0/16 --overlay 172.20.0.0/16")
    vxlan = "ip link add vx100 up type vxlan id 100 group 239.1.1.1 dev eth0 dstport 4789"
    for name in (*SEATS, "ms1"):
        fleet.on(name, vxlan)
    fleet.on("ms1", "ip address add 172.20.1.1/30 dev vx100")
    link = {"interface": "vx100", "addresses": ["172.20.1.2/30"], "next_hops": ["172.20.1.1"]}
    cove = link | {"instance_id": 3, "routes": ["172.20.0.0/16"]}
    handoffs = {"cove": cove, "gone": cove | {"interface": "vx200"}}
    trunks = ["eth0", "vx100"]  # VRRP runs on the first.
    fleet.variables |= {"shared_gateway_handoffs": handoffs, "shared_gateway_trunks": trunks}
    assert "gone: " in fleet.play("shared_gateways").output

    def handoff() -> object:
        return json.loads(fleet.on("ms1", "wgmap --json tenant show cove"))["handoff"]

    working = {"routes": cove["routes"], "unapproved": [], "unoffered": [], "internet": False}
    fleet.until(lambda: handoff() == working, "the routes are approved")
    fleet.until(lambda: fleet.on("ms1", "ping -nc1 -W2 172.20.1.2"), "the link answers")
    fleet.until(lambda: all(fleet.problems(name) == [""] * 3 for name in SEATS), "all are served")
    for name in SEATS:
        assert "cove: the router answers" in fleet.on(name, "wgmap-agent doctor", check=False)
    assert not any(fleet.play("shared_gateways").changed.values())


def test_a_revoked_gateway_token_is_reissued_only_with_overwrite(fleet: GatewayFleet) -> None:
    fleet.on("ms1", f"wgmap token revoke {tokens(fleet)[SEATS['a3']]}")
    fleet.on("a3", "rm /etc/wgmap/tenants.token")  # An attacker could pose as a new machine.
    error = fleet.try_play("shared_gateways", "--limit", "a3").error("a3")
    assert "revoked" in error
    assert " ".join(OVERWRITE) in error
    assert list(tokens(fleet)) == [SEATS["a2"]]
    fleet.play("shared_gateways", "--limit", "a3", *OVERWRITE)
    assert sorted(tokens(fleet)) == sorted(SEATS.values())
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy")


def test_a_retired_machine_gives_up_the_address_and_stays_retired(fleet: GatewayFleet) -> None:
    fleet.until(lambda: len(fleet.owners()) == 1, "one machine has the address")
    [owner] = fleet.owners()
    fleet.on(owner, "wgmap-agent disable-shared-gateway")
    assert " ".join(OVERWRITE) in fleet.try_play("shared_gateways", "--limit", owner).error(owner)
    assert fleet.on(owner, "pgrep -l 'wireguard|dnsmasq|wgmap'; ip netns", check=False) == ""
    fleet.until(lambda: fleet.owners() not in ([], [owner], [*SEATS]), "the address moves")
    fleet.check_phone()


def test_uninstalling_leaves_nothing_on_a_serving_or_a_retired_machine(fleet: GatewayFleet) -> None:
    fleet.play("uninstall", *ONLY_GATEWAYS, "-e", "confirm=yes")
    assert {name: fleet.remains(name) for name in SEATS} == dict.fromkeys(SEATS, "")
    assert fleet.owners() == []
    for name in SEATS:
        assert fleet.tenants_units(name) == []
        assert fleet.on(name, "find /run -name 'wgmap-tenants-worker@*.d' -o -name workers") == ""
