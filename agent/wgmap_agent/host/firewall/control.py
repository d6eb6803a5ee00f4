"""The firewall of the control interface: the map servers reach only the agent's own ports.

``wgmap.net.nftables.inner_interface`` has the rules that an agent shares with a server.
"""

from collections.abc import Collection
from ipaddress import IPv6Address

from wgmap.addresses import relay_address, relay_prefix
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.nftables.inner_interface import InnerInterface, base_chain_names
from wgmap.net.nftables.syntax import base_chain, dynamic_set
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg.keys import PublicKey
from wgmap_agent.config import AgentConfig
from wgmap_agent.host.firewall.chains import LAST_PRIORITY, OPENER_MARK

ANSWER_TIMEOUT_S = 30  # A port accepts replies for this long after its last query.
_LABEL = "control"
CONTROL_CHAINS = base_chain_names(_LABEL)  # those that an owned twin can copy
_SERVER_PORTS = f"{{ {DNS_PORT}, {LISP_PORT} }}"
_WIREGUARD_DATA = "@th,64,32 0x04000000"  # message type 4, after the UDP header


def control_chains(
    config: AgentConfig, address: IPv6Address, server_keys: Collection[PublicKey]
) -> str:
    """Return the nftables chains that filter the traffic on the agent's control interface."""
    name = config.control.interface
    prefix = config.control.prefix
    tenant = config.agent.instance_id
    relay_addresses = [relay_address(key, address, tenant) for key in server_keys]
    relay_prefixes = [relay_prefix(key, tenant) for key in server_keys]
    interface = InnerInterface(_LABEL, name, (address, *relay_addresses), (prefix, *relay_prefixes))

    own_ports = f"{{ {LISP_PORT}, {GATEWAY_PORT} }}" if config.gateway.key_file else str(LISP_PORT)
    from_server = f"ip6 saddr {prefix} ip6 daddr {address}"
    relayed = f"ip6 saddr != {prefix} ip6 daddr != {prefix}"
    admitted = (
        f"{from_server} udp dport {own_ports}",
        f"{from_server} udp sport {_SERVER_PORTS}",  # ``_answer_chains`` checks the other port.
        f"{relayed} udp dport {config.data.port}",
    )
    # The kernel's WireGuard leaves an encrypted packet with the socket of the application, so
    # relayed data belongs to any user. It proves no identity.
    relayed_data = f"{relayed} udp sport {config.data.port} {_WIREGUARD_DATA}"
    return (
        interface.chains(admitted, [relayed_data])
        + _answer_chains(name, address, own_ports)
        + _opener_chain(name, own_ports)
        + (_relay_chain(config) if config.agent.signed else "")
    )


def _relay_chain(config: AgentConfig) -> str:
    """Return the chain that lets only the data port's packets go to the servers' relay addresses.

    Relay prefixes are derived from keys and an instance ID that the servers choose. So a
    compromised server could make one equal to a network that this host uses without wgmap.
    """
    return base_chain(
        "control_relayed",
        "output",
        "filter",
        f'oifname != "{config.control.interface}" accept',
        f"ip6 daddr {config.control.prefix} accept",
        f"udp sport {config.data.port} accept",
        "drop",
        comment="Signed tenant: only the data port sends to relay addresses",
    )


def _opener_chain(name: str, own_ports: str) -> str:
    """Return the chain that marks the empty datagrams which keep the host's own firewall open.

    A tc filter discards them. If a rule dropped them, connection tracking would forget them too.
    """
    opener = f'oifname "{name}" udp sport {own_ports} udp length 8'
    mark = f"{opener} meta mark set {OPENER_MARK:#x}"
    return base_chain(
        "control_openers",
        "postrouting",
        LAST_PRIORITY,
        mark,
        comment="Mark keepalives for the host's own firewall, which a tc filter then discards",
    )


def _answer_chains(name: str, address: IPv6Address, own_ports: str) -> str:
    """Return the chains that admit a server's UDP only to ports that have recently sent a query.

    ``own_ports`` are always open. The kernel chooses the ports of the DNS forwarders, so that no
    user can take them first. Another user's query is dropped before the hook ``postrouting``, and
    opens nothing.
    """
    query = f'oifname "{name}" udp sport != {own_ports} udp dport {_SERVER_PORTS}'
    answer = f'iifname "{name}" ip6 daddr {address} udp dport != {own_ports}'
    remember = f"ip6 saddr {address} {query} update @query_ports {{ udp sport }}"
    return (
        dynamic_set("query_ports", "type inet_service", ANSWER_TIMEOUT_S)
        + base_chain(
            "control_queries",
            "postrouting",
            "filter",
            remember,
            comment="Record the UDP ports that have sent a query to a map server",
        )
        + base_chain(
            "control_answers",
            "input",
            "filter",
            f"{answer} udp dport != @query_ports drop",
            comment="Drop UDP from map servers to ports that have sent no query",
        )
    )
