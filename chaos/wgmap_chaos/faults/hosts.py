"""Faults in which another program changes the network configuration of an agent or server.

``fault`` explains the structure of a fault.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random

from wgmap.addresses import IPAddress
from wgmap.net.routes import PROTOCOL
from wgmap_agent.host.firewall.table import table_name
from wgmap_chaos.faults import processes, victims
from wgmap_chaos.faults.fault import FaultType, against, only_on
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import UNDERLAY4, Engine
from wgmap_chaos.lab.waiting import until
from wgmap_cluster.interfaces.firewall import CONTROL_TABLE

SPARE_ADDRESS = UNDERLAY4[254]  # no other host ever has it
RELOADED_ROLES = ("replica", "responder", "admin")  # A reload restarts them in turn.
RELOAD_S = 180.0
ROUTES = 5000  # the size of a routing daemon's table

# Things that network managers, other VPNs and scripts were seen to do. $0 is the TUN interface, $1
# the data interface and $2 the control interface.
INTERFERENCES = (
    f"for x in -4 -6; do ip $x route flush table all proto {PROTOCOL}; done",
    "ip addr flush dev $0; ip addr flush dev $1; ip addr flush dev $2",
    "for x in $0 $1 $2; do ip link set $x down; ip link set $x up; done",
    "ip link set $0 down; ip link set $1 mtu 1300",
    "for x in $0 $1 $2; do sysctl -qw net.ipv6.conf.$x.disable_ipv6=1; done",
    "for x in $(wg show $1 peers); do wg set $1 peer $x remove; done; "
    f"ip route flush table all proto {PROTOCOL} dev $1",
    "for x in $(wg show $2 peers); do wg set $2 peer $x remove; done",
    "wg set $2 listen-port 0 private-key /dev/null",
    "wg set $1 listen-port 0 private-key /dev/null",
    "tc filter del dev $0 ingress; tc filter del dev $1 egress",
)
_REMOVE_RULES = f"for x in -4 -6; do ip $x rule flush protocol {PROTOCOL}; done"
# Prints the host's state, except for the parts that change as peers come and go.
_SHOW_STATE = (
    "for x in $0 $1 $2; do ip -o link show $x; ip -o addr show $x; done; "
    f"for x in -4 -6; do ip $x route show table all proto {PROTOCOL} "
    '| sed "/ dev $1 .* mtu /d"; ip $x rule; done; '
    "wg show $2 peers; wg show $2 public-key; wg show $2 listen-port; wg show $1 listen-port; "
    "(tc filter show dev $0 ingress; tc filter show dev $1 egress) | grep -c mirred || true"
)


@asynccontextmanager
async def meddled(lab: Lab, name: str, scripts: Sequence[str]) -> AsyncIterator[Effect]:
    """Run scripts that damage an agent's network setup; afterwards wait until it has repaired it.

    The agent is paused during the scripts, or it would repair the damage before we could verify it.
    """
    agent = lab.agent(name)
    before = await _run_script(agent, _SHOW_STATE)
    pid = observation.agent_pid(agent.netns, agent.config)
    assert pid is not None, f"{agent.name} runs"
    await processes.stop([pid])
    try:
        for script in scripts:
            await _run_script(agent, script)
        assert await _run_script(agent, _SHOW_STATE) != before, "something is undone"
    finally:
        await processes.resume([pid])
    yield Effect((agent.name,), data=True)

    async def is_repaired() -> bool:
        return await _run_script(agent, _SHOW_STATE) == before

    await until(is_repaired, f"{agent.name} has set everything again")


def remove_rules(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Remove an agent's policy routing rules, as a network manager does with foreign rules."""
    return meddled(lab, name, [_REMOVE_RULES])


@asynccontextmanager
async def foreign_routes(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Fill an agent's routing table as a routing daemon would, and empty it afterwards."""
    agent = lab.agent(name)
    lines = f"seq 0 {ROUTES - 1} | awk '{{ print int($1 / 256) \".\" $1 % 256 }}'"
    await _run_script(
        agent, f"{lines} | sed 's/.*/route add blackhole 172.20.& proto bgp/' | ip -batch -"
    )
    try:
        assert len(await _run_script(agent, "ip route show proto bgp")) == ROUTES, "they are there"
        yield Effect((agent.name,))
    finally:
        await _run_script(agent, "ip route flush proto bgp")


@asynccontextmanager
async def reload_firewall(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Delete an agent's nft table, as a reload of the host's firewall does."""
    agent = lab.agent(name)

    async def has_chain() -> bool:
        lines = await _run_script(agent, "nft list chains")
        return any("chain established" in line for line in lines)

    await until(has_chain, f"{agent.name} has firewall rules")
    await _run_script(agent, f"nft delete table inet {table_name(agent.tun)}")
    yield Effect((agent.name,))
    await until(has_chain, f"{agent.name} has set its firewall rules again")


@asynccontextmanager
async def strict_firewall(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Drop all unsolicited UDP that reaches an agent's host on the underlay.

    The agent must be no gateway. Conntrack does not track a gateway's packets to its devices, so
    this firewall would drop all their answers.
    """
    agent = lab.agent(name)
    udp = f'iifname "{agent.underlay_port}" meta l4proto udp'
    rules = f"{udp} ct state established counter accept; {udp} drop"
    # This runs after the rules of partitions (``cuts``), which must count the packets they drop.
    hook = "type filter hook input priority 100"
    await _run_script(agent, f"nft 'table inet strict {{ chain input {{ {hook}; {rules}; }}; }}'")

    async def has_seen_packets() -> bool:
        return not any(
            "packets 0 " in line for line in await _run_script(agent, "nft list table inet strict")
        )

    try:
        await until(has_seen_packets, f"the firewall of {agent.name} sees packets")
        yield Effect((agent.name,), data=True)
    finally:
        await _run_script(agent, "nft delete table inet strict")


@asynccontextmanager
async def unplugged(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Take an agent's only link down."""
    agent = lab.agent(name)
    link = agent.underlay_port
    # The kernel deletes the default route with the link. Only an agent behind a NAT has one.
    default_routes = await _run_script(agent, "ip route show default")
    await _run_script(
        agent, f"sysctl -qw net.ipv6.conf.{link}.keep_addr_on_down=1; ip link set {link} down"
    )
    try:
        assert not await _run_script(agent, f"ip route show dev {link}"), "it has no network"
        yield Effect((agent.name,), data=True, down=(name,))
    finally:
        add_routes = (f"ip route add {route}" for route in default_routes)
        await _run_script(agent, "; ".join((f"ip link set {link} up", *add_routes)))

    async def is_back() -> bool:
        return bool(await _run_script(agent, f"ip route show dev {link}"))

    await until(is_back, f"{agent.name} has a network again")


async def _run_script(agent: AgentEntry, script: str) -> list[str]:
    """Run a script on an agent's host and return its output lines, sorted. Raises LabError."""
    names = agent.tun, agent.data_interface, agent.control_interface
    argv = shell.inside(agent.netns, ["sh", "-c", script, *names])
    return sorted((await asyncio.to_thread(shell.run, argv)).splitlines())


@asynccontextmanager
async def flush_firewall(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Remove a server's firewall rules; those of other faults stay."""
    server = lab.server(name)

    async def has_rules() -> bool:
        tables = await _run_on_server(server, "nft", "list", "tables")
        return CONTROL_TABLE in tables

    supervisor = lab.pids(server.name, ("supervisor",))
    await until(has_rules, f"{server.name} has firewall rules")
    await processes.stop(supervisor)
    try:
        await _run_on_server(server, "nft", f"delete table netdev {CONTROL_TABLE}")
        assert not await has_rules(), "they are gone"
    finally:
        await processes.resume(supervisor)
    yield Effect((server.name,))
    await until(has_rules, f"{server.name} has set its firewall rules again")


@asynccontextmanager
async def move_server(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Give a server another underlay address during the block."""
    server = lab.server(name)
    await _replace_address(server, server.underlay, SPARE_ADDRESS)
    try:
        await _wait_until_known(lab, server, SPARE_ADDRESS)
        yield Effect((server.name,), down=(name,))
    finally:
        await _replace_address(server, SPARE_ADDRESS, server.underlay)
    await _wait_until_known(lab, server, server.underlay)


@asynccontextmanager
async def renumber_server(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Give a server another underlay address during the block, also in its configuration file."""
    server = lab.server(name)
    try:
        await _renumber(server, server.underlay, SPARE_ADDRESS)
        await _wait_until_known(lab, server, SPARE_ADDRESS, is_given=True)
        yield Effect((server.name,), RELOADED_ROLES, down=(name,))
    finally:
        await _renumber(server, SPARE_ADDRESS, server.underlay)
    await _wait_until_known(lab, server, server.underlay, is_given=True)


async def _renumber(server: ServerEntry, old: IPAddress, new: IPAddress) -> None:
    await _replace_address(server, old, new)
    server.config.write_text(server.config.read_text().replace(f'"{old}"', f'"{new}"'))
    reload = (shell.program("wgmap-server"), "reload", "--config", str(server.config))
    await asyncio.to_thread(shell.run, shell.inside(server.netns, reload), timeout_s=RELOAD_S)


async def _replace_address(server: ServerEntry, old: IPAddress, new: IPAddress) -> None:
    for verb, address in (("add", new), ("del", old)):
        interface = f"{address}/{UNDERLAY4.prefixlen}"
        await _run_on_server(server, "ip", "address", verb, interface, "dev", server.underlay_port)


async def _wait_until_known(
    lab: Lab, server: ServerEntry, address: IPAddress, *, is_given: bool = False
) -> None:
    """Wait until the cluster lists a server at this underlay address; raises LabError.

    With ``is_given``, it must be the server's first configured endpoint, and not merely observed by
    the others. Otherwise the wait also ends if the tunnels between the servers use IPv6, as they
    may after an outage, because no IPv4 address can be observed then.
    """

    async def is_known() -> bool:
        if not is_given and await _mesh_uses_ipv6(server):
            return True
        cluster = await lab.get(server.name, "/v1/servers") or {"servers": ()}
        for row in cluster["servers"]:
            if row["name"] == server.name and row["endpoint"]:
                given = row["endpoint"].rpartition(":")[0]
                return str(address) == str(given if is_given else row["observed"] or given)
        return False

    await until(is_known, f"the cluster knows {server.name} at {address}")


async def _mesh_uses_ipv6(server: ServerEntry) -> bool:
    return "[" in await _run_on_server(server, "wg", "show", server.mesh_interface, "endpoints")


async def _run_on_server(server: ServerEntry, *argv: str) -> str:
    return await asyncio.to_thread(shell.run, shell.inside(server.netns, argv))


def _meddle_at_random(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    return meddled(lab, rng.choice(lab.agent_names), rng.sample(INTERFERENCES, rng.randint(1, 3)))


KINDS = (
    FaultType(
        "other programs change an agent's host", "agents", _meddle_at_random, servers=1, agents=1
    ),
    FaultType(
        "an agent's policy rules are removed",
        "agents",
        against(victims.any_agent, remove_rules),
        servers=1,
        agents=1,
    ),
    FaultType(
        "an agent's host has foreign routes",
        "agents",
        against(victims.any_agent, foreign_routes),
        servers=1,
        agents=1,
    ),
    FaultType(
        "an agent's firewall is reloaded",
        "agents",
        against(victims.any_agent, reload_firewall),
        servers=1,
        agents=1,
    ),
    FaultType(
        "an agent's firewall is strict",
        "agents",
        against(victims.any_host, strict_firewall),
        servers=1,
        agents=2,
        also="underlay",
    ),
    FaultType(
        "an agent has no network",
        "agents",
        against(victims.any_agent, unplugged),
        servers=1,
        agents=1,
        also="underlay",
    ),
    FaultType(
        "a server's firewall is flushed",
        "servers",
        against(victims.any_server, flush_firewall),
        servers=1,
    ),
    # Only the mesh observes an address that the operator has not written down.
    *only_on(
        Engine.EMBEDDED,
        FaultType(
            "a server's address changes", "servers", against(victims.any_server, move_server)
        ),
    ),
    FaultType("a server is renumbered", "servers", against(victims.any_server, renumber_server)),
)
