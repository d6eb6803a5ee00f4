"""A snapshot of each role's nftables rules, as the product renders them for one example site."""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, ip_network
from typing import NamedTuple
from unittest import mock

from sections import table

from wgmap.addresses import Endpoint, control_address
from wgmap.wg.keys import PrivateKey
from wgmap_agent.assignment.membership import Role
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.types import ExitChoice, Group, Kind, Saved
from wgmap_agent.gateway import pair_tables
from wgmap_agent.gateway import table as gateway_table
from wgmap_agent.gateway.settings import make_settings
from wgmap_agent.host import desired
from wgmap_agent.host.firewall import access_filter, connections
from wgmap_agent.host.firewall.table import HOST_SETS
from wgmap_agent.shared_gateway.firewall import machine_rules, machine_table, tenant_elements
from wgmap_cluster.config import ControlSection, MeshSection
from wgmap_cluster.interfaces import firewall
from wgmap_cluster.interfaces.setup import TunnelSpec

DAEMON_USER = 999
CONNTRACK_MAX = 262_144
SERVER_KEY = PrivateKey(bytes(range(32)))
HOST_KEY = PrivateKey(bytes(range(32, 64))).public
SERVER = Endpoint.parse("198.51.100.1:51821")
ADDRESS = IPv4Address("192.0.2.2")
FLOATING_ADDRESS = IPv4Address("192.0.2.100")
UPLINK = ip_network("192.0.2.0/24")
LAN = ip_network("10.66.5.0/24")
POOL = ip_network("10.66.128.0/18")
MAX_SHOWN_ELEMENTS = 8

INTRODUCTION = f"""\
# nftables rules

These are the nftables rules that each role installs, for an example site.
[Packet filter](../../docs/internals/packet-filter.md) explains their intent. A table's twin has the
base chains that the line `# twinned` lists, and everything that those chains use.

In the example, the overlay is 10.66.0.0/16 and fd66::/48, and the uplink is {UPLINK}. The
daemons' user is {DAEMON_USER}, and `nf_conntrack_max` is {CONNTRACK_MAX:,}.
Long lists are cut short. The counts leave out twins and [access rules](#access-rules).

"""
ACCESS_RULES = """\
## Access rules

Under a policy, a host also has a table whose name ends in `_access`, and a gateway one that ends in
`_pairs`. Each has a complete twin. Their rules depend on the current grants, and are written
through netlink, so only their base chains are listed here. The name of a
[large table](../../docs/internals/packet-filter.md#large-tables) may have the further suffix
`_alt`.

"""


class Example(NamedTuple):
    """A role, with the text of its nftables tables, keyed by family and name."""

    title: str
    description: str
    tables: Mapping[str, str]
    base: "Example | None" = None  # The snapshot shows only what differs from this one.


def describe_rules() -> str:
    """Return the snapshot's Markdown, which is the same for every user and on every machine."""
    with (
        mock.patch("os.geteuid", return_value=DAEMON_USER),
        mock.patch("wgmap.net.sysctl.read", return_value=str(CONNTRACK_MAX)),
    ):
        examples = [*_agents(), *_servers(), _machine()]
    summary = table(("role", "tables", "base chains", "rules"), map(_counts, examples))
    return "\n".join((INTRODUCTION + summary, *map(_section, examples), _access_rules()))


# The examples


def _agents() -> Iterator[Example]:
    host = Example("Host", "An agent with the default settings.", _agent())
    yield host
    yield Example(
        "Host with containers and a policy",
        "It is in a signed tenant, and has the bridge `docker0`.",
        _agent({"signed": True}, has_policy=True, networks={"172.17.0.0/16": "docker0"}),
        host,
    )
    routing = {"prefixes": ["10.66.0.1", "fd66::1", str(LAN)], "masquerade": True}
    router = _agent(routing, networks={str(LAN): "eth1"}, guarded_versions=[4])
    about = f"It routes and masquerades {LAN}, and wgmap has switched IPv4 forwarding on."
    yield Example("Router", about, router, host)
    yield Example("Exit", "It forwards its peers' Internet traffic.", _agent(is_exit=True), host)
    client = _agent(exit_node=ExitChoice("exit", IPv4Address("10.66.0.9")))
    yield Example("Exit's client", "It reaches the Internet through an exit.", client, host)
    prefixes = POOL, ip_network(POOL[1])
    group = Group("access", prefixes, FLOATING_ADDRESS, SERVER_KEY.public, pools=(POOL,))
    about = f"The active member of a group with the floating address {FLOATING_ADDRESS}."
    yield Example("Gateway", f"{about} Its devices are in {POOL}.", _agent(group=group), host)


def _agent(  # noqa: PLR0913  # Each parameter is a difference between the roles.
    settings: Mapping[str, object] | None = None,
    *,
    networks: Mapping[str, str] | None = None,
    group: Group | None = None,
    exit_node: ExitChoice | None = None,
    is_exit: bool = False,
    has_policy: bool = False,
    guarded_versions: Collection[int] = (),
) -> dict[str, str]:
    own = {"prefixes": ["10.66.0.1", "fd66::1"], "overlay": ["10.66.0.0/16", "fd66::/48"]}
    server = {
        "name": "ms1",
        "control_key": SERVER_KEY.public,
        "control_address": str(ControlSection().prefix[1]),
        "endpoint": str(SERVER),
    }
    config = AgentConfig.model_validate(
        {
            "agent": {"name": "web1", **own, **(settings or {})},
            "gateway": {"key_file": "gateway.key"} if group else {},
            "server": [server],
        }
    )
    identity = desired.identity(config, HOST_KEY, HOST_KEY, group)
    identity = replace(identity, is_exit=is_exit, exit_node=exit_node)
    links = {UPLINK: "eth0"} | {ip_network(key): name for key, name in (networks or {}).items()}
    underlay = desired.Underlay(
        (ADDRESS,), links, mtu=0, has_floating_address=bool(group), all_addresses=(ADDRESS,)
    )
    found = desired.Found(underlay, (), HOST_SETS, guarded_versions)
    state = desired.derive_state(config, identity, HOST_KEY, Saved(has_policy=has_policy), found)
    tables = {name: str(text) for (kind, name), text in state.items() if kind is Kind.FIREWALL}
    if gateway := make_settings(Role(config, group, is_holder=True)):
        tables[gateway.table] = gateway_table.render(gateway, links)
    return {f"inet {name}": text for name, text in tables.items()}


def _servers() -> Iterator[Example]:
    server = Example("Server", "A member of a cluster.", _server(ControlSection()))
    yield server
    on_443 = _server(ControlSection().model_copy(update={"also_port": 443, "tls_port": 443}))
    yield Example(
        "Server on port 443", "It has `control.also_port` and `control.tls_port`.", on_443, server
    )


def _server(control: ControlSection) -> dict[str, str]:
    mesh = MeshSection()
    address = control_address(control.prefix, SERVER_KEY.public)
    tables = firewall.render(
        control,
        TunnelSpec(control.interface, SERVER_KEY, control.port, address),
        TunnelSpec(mesh.interface, SERVER_KEY, mesh.port, ip_network("fd99::/64")[1]),
        mesh.raft_port,
    )
    return {
        f"{'netdev' if name == firewall.CONTROL_TABLE else 'inet'} {name}": text
        for name, text in tables.items()
    }


def _machine() -> Example:
    machine = machine_rules.Machine(
        FLOATING_ADDRESS,
        ADDRESS,
        (SERVER,),
        resolvers=(IPv4Address("198.51.100.53"),),
        apis=(Endpoint(SERVER.address, 8443),),
    )
    epochs = {machine_rules.Tenant("TENANT", slot=1, has_exit=True): "EPOCH"}
    limits = connections.read_limits(machine_table.FOR_EXITS, machine.shares.connections)
    text = (
        machine_rules.unknown_sessions(())
        + tenant_elements.declarations(epochs)
        + machine_rules.render(machine, [UPLINK], limits)
    )
    description = "It has one tenant. More tenants add elements and counters, but no rules."
    return Example("Machine of a shared gateway", description, {f"inet {machine_table.NAME}": text})


# The snapshot


def _declarations(text: str) -> list[tuple[str, ...]]:
    """Split a table's text into sets, counters and chains, each with its lines."""
    found = re.findall(r"^chain .*?^}$|^[^\n]+", text, flags=re.M | re.S)
    return list(dict.fromkeys(tuple(filter(None, each.splitlines())) for each in found))


def _counts(example: Example) -> tuple[str, ...]:
    bodies = [each[1:-1] for text in example.tables.values() for each in _declarations(text)]
    lines = [line for body in bodies for line in body]
    base_chains = sum(line.startswith("type ") for line in lines)
    rules = sum(not line.startswith(("type ", "comment ")) for line in lines)
    anchor = example.title.lower().replace("'", "").replace(" ", "-")
    return f"[{example.title}](#{anchor})", *map(str, (len(example.tables), base_chains, rules))


def _section(example: Example) -> str:
    base = example.base
    text = f"## {example.title}\n\n{example.description}"
    if base:
        text += f" These declarations are added to a {base.title.lower()}'s, or replace them."
    text += "\n\n```text\n"
    for name, content in example.tables.items():
        known = _declarations(base.tables.get(name, "")) if base else []
        if new := [each for each in _declarations(content) if each not in known]:
            text += f"table {name} {{\n{''.join(map(_indented, new))}}}\n"
    return text + "```\n"


def _indented(declaration: tuple[str, ...]) -> str:
    ends = 0, len(declaration) - 1
    return "".join(
        f"{'  ' if number in ends else '    '}{_shortened(line)}\n"
        for number, line in enumerate(declaration)
    )


def _shortened(line: str) -> str:
    return re.sub(rf"({{(?: [^,{{}}]+,){{{MAX_SHOWN_ELEMENTS}}})[^{{}}]+", r"\1 ... ", line)


def _access_rules() -> str:
    filters = {"host": access_filter.BASE_CHAINS, "gateway": pair_tables.BASE_CHAINS}
    rows = (
        (role, f"`{chain.name}`", str(chain.priority), chain.comment)
        for role, chains in filters.items()
        for chain in chains
    )
    return ACCESS_RULES + table(("role", "chain and hook", "priority", "comment"), rows)
