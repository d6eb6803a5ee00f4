"""The nftables rules that isolate, rate-limit and count the tenants of a shared gateway's machine.

Each tenant has a network namespace with a link to the machine. Root in that namespace is hostile,
so these rules are outside it. A tenant gets three UDP ports of the machine, for its devices, its
data tunnels and its control tunnels, which are translated without conntrack. It may also get the
*exit*: NAT to the Internet.

The key of all limits and counters is the tenant's address on its link, so the number of rules does
not grow with the tenants: a tenant is only elements of sets (``tenant_elements``). Only a counting
rule admits a packet, so no traffic of a tenant escapes the accounting.

A tenant has the same rules on both machines, so these rules also make the standby silent: no packet
passes from or to the floating address while the machine lacks that address (ADR 45).

docs/internals/packet-filter.md lists the allowed flows. Start reading at ``render``.
"""

from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, ip_network
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPNetwork
from wgmap.internet import NON_PUBLIC
from wgmap.net.nftables.meters import ByteRate, Meters, PacketRate
from wgmap.net.nftables.nftsets import PrefixSet
from wgmap.net.nftables.syntax import (
    ICMP_ERRORS,
    address_rules,
    base_chain,
    chain,
    dynamic_set,
)
from wgmap.net.nftables.text_rules import twinned
from wgmap.protocol import nat_probe, search
from wgmap.protocol.shared_gateways import LINK_NETWORK, LINK_PREFIX
from wgmap_agent.host.firewall import connections, forwarding_guard
from wgmap_agent.host.firewall.chains import COOKIE_BURST, COOKIE_HANDSHAKES, FIRST_PRIORITY
from wgmap_agent.host.firewall.masquerade import EXIT_PORTS
from wgmap_agent.shared_gateway.addresses import (
    CONTROL_PORT,
    DATA_PORT,
    HANDOFF_GROUP,
    link_of,
)

_ADMITTING = "gateway_in", "gateway_out", "exit_in", "exit_out", "other_in", "other_out"
COUNTERS = *_ADMITTING, "host_in", "host_out"  # A packet of the last two also counts as "other".
UNANSWERED = "unanswered"  # the set of closed addresses to which a handshake's answer was dropped
UNANSWERED_S = 3600  # after the last drop
_MAX_UNANSWERED = 1024
SESSION_S = 200  # WireGuard uses a session for 180 s at most.
# New sessions at one port of a tenant. The set has capacity for those of all slots.
ENTRIES_PER_S = 100
ENTRY_BURST = 10_000
_MAX_ENTRIES = 1 << 29
# The machine has one buffer for all incomplete packets.
FRAGMENTS_PER_S = 20
FRAGMENT_BURST = 100
# Packets without a session, from one address to one tenant.
NO_SESSION_PACKETS_PER_S = 1_000
_MAX_NO_SESSION_BYTES = 1500
# A server limits initiations, NAT probes and searches by their source, which all tenants share.
SERVER_REQUESTS_PER_S = 10  # from one tenant to one server; its exit has as many again
SERVER_REQUEST_BURST = 50
SERVER_COOKIES_PER_S = 1  # likewise, of COOKIE_HANDSHAKES
_EXIT_SENDER_S = 100  # after its last packet
_LINKS = f'"{LINK_PREFIX}*"'
# The links of tenants and the tunnels of an agent, and the bridges of container engines, which
# would have switched forwarding on themselves.
_FORWARDING = ("wgm*", "docker*", "br-*", "podman*", "virbr*")
_ADMITTED = 0x0080_0000  # a bit of the packet's mark
# A running table keeps this set across an upgrade, and older kernels cannot resize a set. So
# another size needs another name.
_EXIT_SENDERS = PrefixSet("senders", 4, 32)
_ICMP_ERROR = ICMP_ERRORS[0]
# Fields of WireGuard's messages. A handshake announces an index, and the session's data carry it.
_TYPE = "@th,64,8"
_INDEX = "@th,96,32"
_ANSWERED_INDEX = "@th,128,32"  # in a response: that of the initiation
_IS_HANDSHAKE = f"{_TYPE} 1-2"
# The length in the UDP header is no limit: a packet may have more bytes after its datagram.
_IS_COOKIE = f"{_TYPE} 3 meta length 92"
_IS_DATA = f"{_TYPE} 4"


class Tenant(NamedTuple):
    """The facts about a tenant that the rules need."""

    id: str
    slot: int
    has_exit: bool

    @property
    def address(self) -> IPv4Address:
        """The tenant's address on its link."""
        return link_of(self.slot).tenant_address


class Shares(NamedTuple):
    """The limits on each tenant's bandwidth, packet rate and connections to the Internet.

    The rates apply separately to each of its UDP ports and its Internet exit, in each direction.
    """

    megabits_per_s: int = 200
    packets_per_s: int = 25_000
    connections: int = 8_192  # through the exit


DNS_SHARES = Shares(megabits_per_s=5, packets_per_s=1_000)


class Machine(NamedTuple):
    """The addresses and settings of a shared gateway's machine that its nftables rules need.

    In private and connected networks, the tenants' ports reach only the ``servers`` and the
    ``client_networks``. A packet from there opens no return path, because its source may be forged.
    """

    floating_address: IPv4Address
    own_address: IPv4Address  # the source of the tenants' control and data tunnels
    servers: tuple[Endpoint, ...]  # of the control tunnels
    client_networks: tuple[IPNetwork, ...] = ()
    shares: Shares = Shares()
    resolvers: tuple[IPv4Address, ...] = ()  # DNS servers, which tenants ask even without the exit
    apis: tuple[Endpoint, ...] = ()  # of the servers, where the supervisor asks for its list
    guards_forwarding: bool = False  # It forwards only because the supervisor has switched that on.


def render(
    machine: Machine,
    connected: Collection[IPNetwork],
    limits: connections.Limits,
) -> str:
    """Return the machine's nftables table as nft text, without the sets of ``tenant_elements``."""
    floating = ip_network(machine.floating_address)
    closed = [each for each in (*NON_PUBLIC, *connected, floating) if each.version == 4]
    return (
        _isolation_chains()
        + (_forwarding_guard() if machine.guards_forwarding else "")
        + _translation_chains(machine)
        + _session_chains()
        + _port_chains(machine, closed)
        + _device_chains(machine.shares)
        + _exit_chains(machine, closed)
        + _resolver_chains(machine.resolvers)
        + connections.chains(f"{LINK_PREFIX}*", [_EXIT_SENDERS], (), limits)
        + "".join(map(_counting_chain, _ADMITTING))
        + chain("admit", f"meta mark set meta mark | {_ADMITTED:#x} accept")
        + base_chain(
            "forward",
            "forward",
            FIRST_PRIORITY,
            f"iifname {_LINKS} ct state untracked goto from_ports",
            f"iifname {_LINKS} jump to_resolvers",
            f"iifname {_LINKS} goto from_exit",
            f"oifname {_LINKS} ct state untracked goto to_ports",
            f"oifname {_LINKS} jump from_resolvers",
            f"oifname {_LINKS} goto to_exit",
            comment="Rate-limit and count each tenant's traffic, and mark what is admitted",
        )
        # Without any NAT, the machine would take the exit's replies for its own, and reset them.
        + twinned(
            "isolate_sources", "isolate_input", "isolate_output", "isolate_forward", "exit_source"
        )
    )


def unknown_sessions(tenants: Iterable[Tenant]) -> str:
    """Return the nft text of a set of tenants whose WireGuard sessions the table has not recorded.

    Their sessions are older than the table, so their data passes without a known session index
    until the elements time out.
    """
    addresses = ", ".join(str(tenant.address) for tenant in tenants)
    elements = f"elements = {{ {addresses} }};" if addresses else ""
    return f"set unknown_sessions {{ type ipv4_addr; timeout {SESSION_S}s; {elements} }}\n"


def _isolation_chains() -> str:
    """Return the chains that isolate tenants, and drop packets not marked as admitted.

    They are also copied to a table owned by this process, which survives ``nft flush ruleset``.
    """
    is_not_admitted = f"meta mark & {_ADMITTED:#x} == 0"
    return (
        base_chain(
            "isolate_sources",
            "prerouting",
            FIRST_PRIORITY,
            f"iifgroup {HANDOFF_GROUP} drop",  # Broadcasts of a hand-off also reach the machine.
            f"iifname {_LINKS} meta mark set 0",  # A macvlan passes the tenant's own mark on.
            f"iifname {_LINKS} meta nfproto ipv6 drop",
            f"iifname {_LINKS} fib saddr . iif oif missing drop",
            f"iifname {_LINKS} ip saddr != {LINK_NETWORK} drop",
            f"iifname != {_LINKS} ip daddr {LINK_NETWORK} drop",
            comment="Anti-spoofing on the links of tenants, no IPv6, and nothing from a hand-off",
        )
        + base_chain(
            "isolate_input",
            "input",
            FIRST_PRIORITY,
            f"iifname {_LINKS} drop",
            comment="No tenant reaches this machine",
        )
        + base_chain(
            "isolate_output",
            "output",
            FIRST_PRIORITY,
            f"{_ICMP_ERROR} accept",
            f"oifname {_LINKS} drop",
            comment="This machine sends only ICMP errors to tenants",
        )
        + base_chain(
            "isolate_forward",
            "forward",
            FIRST_PRIORITY + 1,
            f"iifname {_LINKS} oifname {_LINKS} drop",
            f"iifname {_LINKS} {is_not_admitted} drop",
            f"oifname {_LINKS} {is_not_admitted} drop",
            comment="Isolate tenants from each other, and drop what is not marked as admitted",
        )
    )


def _forwarding_guard() -> str:
    """Return the chain that forwards nothing between the machine's own networks."""
    return forwarding_guard.BRIDGES + base_chain(
        forwarding_guard.BASE_CHAIN,
        "forward",
        FIRST_PRIORITY + 2,
        "meta nfproto ipv6 accept",
        *(f'{side} "{name}" accept' for name in _FORWARDING for side in ("iifname", "oifname")),
        *forwarding_guard.WITHIN_A_BRIDGE,
        "drop",
        comment="wgmap has switched forwarding on: forward nothing between other networks",
    )


def _translation_chains(machine: Machine) -> str:
    """Return the chains for stateless NAT of each tenant's three UDP ports."""
    own = machine.own_address
    floating = machine.floating_address

    def inwards(destination: IPv4Address, port: str, end: str) -> str:
        return f"ip daddr {destination} ip daddr set udp dport map @{port}_port_owners {end}"

    def outwards(inner_port: int, port: str) -> str:
        set_port = f"udp sport set ip saddr map @{port}_ports"
        return f"udp sport {inner_port} {set_port} ip saddr set {own} accept"

    meters = Meters()
    too_many = meters.over_rate(
        "fragments", "ip saddr", PacketRate(FRAGMENTS_PER_S, FRAGMENT_BURST)
    )
    return (
        meters.declarations()
        + base_chain(
            "before_reassembly",
            "prerouting",
            FIRST_PRIORITY + 2,
            f"iifname != {_LINKS} accept",
            f"ip frag-off & 0x3fff != 0 {too_many} drop",
            comment="Rate-limit each tenant's IP fragments, before reassembly",
        )
        + chain(
            "from_tenant",
            "fib daddr type != unicast drop",
            "ip saddr . udp sport @tenant_ports notrack accept",
            "jump resolver_request",
            "goto exit_request",
        )
        + base_chain(
            "prerouting",
            "prerouting",
            "raw",
            f"iifname {_LINKS} goto from_tenant",
            'iifname "lo" accept',
            "meta l4proto != udp accept",
            # A former holder still has sessions, and a router may still have its MAC address.
            f"ip daddr {floating} fib daddr type != local drop",
            inwards(floating, "device", "notrack accept"),
            inwards(own, "data", f"udp dport set {DATA_PORT} notrack accept"),
            inwards(own, "control", f"udp dport set {CONTROL_PORT} notrack accept"),
            comment="Stateless DNAT to the UDP ports of tenants; filter their requests to"
            " the exit and resolvers",
        )
        + chain(
            "outer_source",
            outwards(DATA_PORT, "data"),
            outwards(CONTROL_PORT, "control"),
            f"ip saddr set {floating}",
        )
        + base_chain(
            "postrouting",
            "postrouting",
            "filter",
            f"iifname {_LINKS} ct state untracked goto outer_source",
            comment="Stateless SNAT for the UDP ports of tenants",
        )
    )


def _session_chains() -> str:
    """Return the chains that record WireGuard sessions, and rate-limit senders without one.

    Anybody can send to a tenant's ports. So only a packet with the index of a session, which an
    unauthenticated sender cannot guess, counts against the rate limit of a port.
    """
    port = "ip saddr . udp sport"
    meters = Meters()
    too_many = meters.over_rate("new_sessions", port, PacketRate(ENTRIES_PER_S, ENTRY_BURST))
    rate = PacketRate(NO_SESSION_PACKETS_PER_S, NO_SESSION_PACKETS_PER_S)
    too_fast = meters.over_rate("no_session", "ip saddr . ip daddr", rate)
    return (
        dynamic_set("sessions", f"typeof {port} . {_INDEX}", SESSION_S, _MAX_ENTRIES)
        + meters.declarations()
        + chain(
            "record_session",
            f"{_IS_HANDSHAKE} {too_many} drop",
            f"{_IS_HANDSHAKE} update @sessions {{ {port} . {_INDEX} }}",
        )
        + chain(
            "limit_no_session", f"meta length > {_MAX_NO_SESSION_BYTES} drop", f"{too_fast} drop"
        )
    )


def _in_session(index: str) -> str:
    """Return the nftables match for a packet with the index of a known WireGuard session."""
    return f"ip daddr . udp dport . {index} @sessions"


def _tunnel_chains(port: str, shares: Shares) -> str:
    """Return the rate-limiting chains for a tenant's port "data" or "control".

    A flood of unauthenticated packets does not block the handshakes that the tenant initiates. Only
    the data of a session at the data port counts as the traffic of hosts.
    """

    def count(way: str) -> list[str]:
        of_hosts = [f"{_IS_DATA} {_count(f'host_{way}')}"] if port == "data" else []
        return [*of_hosts, f"goto count_other_{way}"]

    return (
        _share_chain(f"{port}_in", shares, *count("in"))
        + _share_chain(f"{port}_no_session_in", shares, "goto count_other_in")
        + _share_chain(f"{port}_out", shares, "jump record_session", *count("out"))
        + chain(
            f"to_{port}",
            f"{_TYPE} 3-4 {_in_session(_INDEX)} goto {port}_in",
            f"{_TYPE} 2 {_in_session(_ANSWERED_INDEX)} goto {port}_in",
            f"{_IS_DATA} ip daddr @unknown_sessions goto {port}_no_session_in",
            "jump limit_no_session",
            f"goto {port}_no_session_in",
        )
    )


def _server_chain(name: str, servers: Iterable[Endpoint]) -> str:
    """Return a chain that rate-limits a tenant's unauthenticated requests to each map server.

    These are WireGuard handshakes, NAT probes and searches for servers.
    """
    addresses = sorted({str(address) for address, _ in servers if address.version == 4})
    request = f"meta l4proto udp {_TYPE} {{ 1, {nat_probe.PROBE}, {search.QUERY} }} ip daddr"
    pair = "ip saddr . ip daddr"
    meters = Meters()
    too_fast = meters.over_rate(name, pair, PacketRate(SERVER_REQUESTS_PER_S, SERVER_REQUEST_BURST))
    too_many = meters.over_rate(
        f"{name}_cookies", pair, PacketRate(SERVER_COOKIES_PER_S, COOKIE_BURST)
    )
    return meters.declarations() + chain(
        name,
        _lookup(request, addresses, f"{too_fast} drop"),
        *(_lookup(f"{each} ip daddr", addresses, f"{too_many} drop") for each in COOKIE_HANDSHAKES),
    )


def _port_chains(machine: Machine, closed: Collection[IPNetwork]) -> str:
    """Return the chains that filter and rate-limit a tenant's data, control and device ports."""
    servers = {f"{address} . {port}" for address, port in machine.servers if address.version == 4}
    return (
        dynamic_set(UNANSWERED, "type ipv4_addr", UNANSWERED_S, _MAX_UNANSWERED)
        + chain(
            "to_closed_network",
            _lookup("ip daddr . udp dport", sorted(servers), "return"),
            *address_rules("daddr", machine.client_networks, "return"),
            # Only a response shows that a client is there: agents also probe hosts' LAN addresses.
            f"{_TYPE} 2 update @{UNANSWERED} {{ ip daddr }}",
            "drop",
        )
        + _tunnel_chains("data", machine.shares)
        + _tunnel_chains("control", machine.shares)
        + _server_chain("agent_requests", machine.servers)
        + chain(
            "to_ports",
            f"udp dport {DATA_PORT} goto to_data",
            f"udp dport {CONTROL_PORT} goto to_control",
            "goto from_devices",
        )
        # A standby's packets must be dropped before they are counted, which is before their SNAT.
        # But nft can look up only an address that the packet has, so the packet borrows it.
        + chain(
            "drop_on_standby",
            f"ip saddr set {machine.floating_address} fib saddr type != local drop",
            "ip saddr set udp sport map @device_port_owners",
        )
        + chain(
            "from_ports",
            f"udp sport != {{ {DATA_PORT}, {CONTROL_PORT} }} jump drop_on_standby",
            "jump agent_requests",
            *address_rules("daddr", closed, "jump to_closed_network"),
            f"udp sport {DATA_PORT} goto data_out",
            f"udp sport {CONTROL_PORT} goto control_out",
            "goto gateway_out",
        )
    )


def _device_chains(shares: Shares) -> str:
    """Return the chains that rate-limit and count traffic at the UDP port for a tenant's devices.

    Data packets pass, and count as gateway traffic, only in a WireGuard session. Arriving
    handshakes, and the cookie replies that a flood of them causes, go to the "other" counters.
    """
    return (
        _share_chain("gateway_in", shares, "goto count_gateway_in")
        + _share_chain("no_session_in", shares, "goto count_other_in")
        + chain(
            "from_devices",
            f"{_IS_DATA} {_in_session(_INDEX)} goto gateway_in",
            f"{_IS_DATA} ip daddr @unknown_sessions goto no_session_in",
            "jump limit_no_session",
            f"{_TYPE} 1-3 meta length <= 176 goto no_session_in",
            "drop",
        )
        + _share_chain(
            "gateway_out",
            shares,
            f"{_IS_COOKIE} goto count_other_out",
            "jump record_session",
            "goto count_gateway_out",
        )
    )


def _exit_chains(machine: Machine, closed: Collection[IPNetwork]) -> str:
    """Return the chains that lead tenants to the Internet, and admit only its replies."""
    apis = (f"{address} . {port}" for address, port in machine.apis)
    ports = f"{EXIT_PORTS[0]}-{EXIT_PORTS[-1]}"
    return (
        dynamic_set(_EXIT_SENDERS.name, "type ipv4_addr", _EXIT_SENDER_S)
        + chain(
            "exit_request",
            *address_rules("daddr", closed, "drop"),
            "meta l4proto != { tcp, udp, icmp } drop",
            # The API limits handshakes by source, and a tenant would use up the supervisor's.
            _lookup("ip daddr . tcp dport", apis, "drop"),
            f"ip saddr @exit_tenants update @{_EXIT_SENDERS.name} {{ ip saddr }} accept",
            "drop",
        )
        + _server_chain("exit_requests", machine.servers)
        + _share_chain("exit_in", machine.shares, "goto count_exit_in")
        + _share_chain("exit_out", machine.shares, "goto count_exit_out")
        # NAT skips an invalid packet, and another program's DNAT may lead into a closed network.
        + chain(
            "from_exit",
            "ct state invalid drop",
            "ct status dnat drop",
            "jump exit_requests",
            # An ICMP error belongs to the connection that it quotes, which may be another tenant's.
            "ip saddr . ct original ip saddr @own_connections goto exit_out",
            "drop",
        )
        + chain("to_exit", "ct direction reply ip daddr @exit_tenants goto exit_in", "drop")
        + base_chain(
            "exit_source",
            "postrouting",
            "srcnat",
            f"iifname {_LINKS} meta l4proto {{ tcp, udp }} masquerade to :{ports} fully-random",
            f"iifname {_LINKS} masquerade",
            kind="nat",
            comment="Masquerade the tenants' traffic to the Internet and the resolvers",
        )
    )


def _resolver_chains(resolvers: Collection[IPv4Address]) -> str:
    """Return the chains that admit and rate-limit tenants' queries to the machine's DNS servers.

    The queries use the same NAT and conntrack quota as a tenant's traffic to the Internet.
    """
    addresses = sorted(set(map(str, resolvers)))
    query = "meta l4proto { tcp, udp } th dport 53 ip daddr"
    reply = "meta l4proto { tcp, udp } th sport 53 ip saddr"
    note_sender = f"update @{_EXIT_SENDERS.name} {{ ip saddr }}"
    return (
        _share_chain("dns_in", DNS_SHARES, "goto count_other_in")
        + _share_chain("dns_out", DNS_SHARES, "ct state invalid drop", "goto count_other_out")
        + chain("resolver_request", _lookup(query, addresses, f"{note_sender} accept"))
        + chain("to_resolvers", _lookup(query, addresses, "goto dns_out"))
        + chain("from_resolvers", _lookup(reply, addresses, "ct direction reply goto dns_in"))
    )


def _share_chain(flow: str, shares: Shares, *rules: str) -> str:
    """Return a chain that drops a tenant's packets above its rate limit, then runs ``rules``."""
    tenant = _tenant_field(flow)
    megabits, packets, _ = shares
    meters = Meters()
    # An element keeps the limit with which it was made, so other limits need other sets.
    too_many = meters.over_rate(f"{flow}_{packets}_packets", tenant, PacketRate(packets, packets))
    byte_rate = ByteRate(megabits * 1_000_000 // 8)
    too_much = meters.over_rate(f"{flow}_{megabits}_megabits", tenant, byte_rate)
    return meters.declarations() + chain(flow, f"{too_many} drop", f"{too_much} drop", *rules)


def _counting_chain(counter: str) -> str:
    return chain(f"count_{counter}", f"{_count(counter)} goto admit")


def _count(counter: str) -> str:
    return f"counter name {_tenant_field(counter)} map @{counter}_counters"


def _tenant_field(flow: str) -> str:
    return "ip daddr" if flow.endswith("_in") else "ip saddr"


def _lookup(start: str, elements: Iterable[str], end: str) -> str:
    """Return a rule with an anonymous set of ``elements``; "" if there are none."""
    listed = ", ".join(elements)
    return f"{start} {{ {listed} }} {end}" if listed else ""
