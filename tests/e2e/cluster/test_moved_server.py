"""A map server gets another underlay address, as after a change of provider."""

import json

import pytest

from support.lab import Lab
from support.waiting import eventually, wait_until
from wgmap_agent.host.store import learned_servers
from wgmap_chaos.faults.hosts import SPARE_ADDRESS, move_server, renumber_server
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_cluster.config import MESH_PORT

pytestmark = pytest.mark.netns
NEW = "192.0.2.99"


@pytest.mark.slow
def test_agents_find_a_server_at_its_new_address(lab: Lab) -> None:
    server = lab.file.servers[2]
    agent = lab.file.agents[0]
    old = str(server.underlay)
    (port,) = (
        link["ifname"]
        for link in json.loads(lab.run(server.netns, "ip", "-j", "addr"))
        if any(its["local"] == old for its in link["addr_info"])
    )

    def move(source: str, target: str) -> None:
        lab.run(server.netns, "ip", "addr", "add", f"{target}/24", "dev", port)
        lab.run(server.netns, "ip", "addr", "del", f"{source}/24", "dev", port)

    def known() -> tuple[str, str | None]:
        rows = json.loads(lab.wgmap("server", "list", "--json"))["servers"]
        row = next(row for row in rows if row["name"] == server.name)
        return row["endpoint"].rpartition(":")[0], row["observed"]

    def is_asked_there() -> bool:
        """The agent may have changed to the server's IPv6 endpoint while the old one was dead."""
        learned = learned_servers(agent.state_dir)
        moved = [info for info in learned if info.endpoints[-1].host == NEW]
        in_use = lab.run(agent.netns, "wg", "show", agent.control_interface, "endpoints").split()
        return any(str(endpoint) in in_use for info in moved for endpoint in info.endpoints)

    # The mesh may run over IPv6, where nobody would see the new IPv4 address.
    with losing(Loss(server.netns, port, "meta protocol ip6 meta l4proto udp", ALL_PACKETS)):
        move(old, NEW)
        try:
            wait_until(lambda: known() == (old, NEW), "its new address is observed, and no more")
            wait_until(is_asked_there, "an agent asks it there")
        finally:
            move(NEW, old)
        wait_until(lambda: known() == (old, None), "it is seen at its endpoint again")


@pytest.mark.drill
async def test_a_mesh_over_ipv6_survives_a_change_of_the_ipv4_address(lab: Lab) -> None:
    """No other server can observe this move, so the injected fault must not wait until one does."""
    server = lab.file.servers[0]

    def count_ipv6_tunnels() -> int:
        return lab.run(server.netns, "wg", "show", server.mesh_interface, "endpoints").count("[")

    def observed() -> str | None:
        rows = json.loads(lab.wgmap("server", "list", "--json"))["servers"]
        return next((row["observed"] for row in rows if row["name"] == server.name), "no row")

    def drive_mesh_off(protocol: str, *, ipv6_tunnels: int) -> None:
        match = f"meta protocol {protocol} udp dport {MESH_PORT}"
        with losing(Loss(server.netns, server.underlay_port, match, ALL_PACKETS)):
            wait_until(lambda: count_ipv6_tunnels() == ipv6_tunnels, f"the mesh leaves {protocol}")
            lab.wait_until_healthy()

    drive_mesh_off("ip", ipv6_tunnels=2)
    async with move_server(lab, server.name):
        lab.wait_until_healthy()
        assert count_ipv6_tunnels() == 2
        assert observed() is None
    drive_mesh_off("ip6", ipv6_tunnels=0)  # for the next test in this lab


@pytest.mark.drill
async def test_a_reload_applies_new_endpoints(lab: Lab) -> None:
    server = lab.file.servers[1]

    def endpoints() -> list[str]:
        rows = json.loads(lab.wgmap("server", "list", "--json"))["servers"]
        return [row["endpoint"] for row in rows]

    before = endpoints()
    async with renumber_server(lab, server.name):
        await eventually(lambda: endpoints() == [before[0], f"{SPARE_ADDRESS}:51822", before[2]])
    await eventually(lambda: endpoints() == before)
