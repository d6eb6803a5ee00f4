"""The checks that judge a run of the random scenario, besides the lab's own ``Invariants``.

The numbers are those of the invariants in docs/internals/architecture.md.
"""

from collections.abc import Sequence
from ipaddress import ip_network

from support.sim.agents.device import POOL
from support.sim.agents.host import Host
from support.sim.agents.lab import Node
from support.sim.agents.member import Member
from support.sim.scenario.site import GROUP, PRINTER, Site
from wgmap.addresses import IPNetwork

PINGS = 8  # to each peer, one a second
QUIET_S = 120.0  # A tunnel that does not come up holds its packets for 90 s.
ANSWERED = 2  # The last pings must all be answered; earlier ones may have to repair the tunnel.


def check_tenants_apart(site: Site) -> None:
    """Check that no host has a peer or a packet of another tenant (invariant 10)."""
    for host in site.lab.hosts:
        for other_host in site.lab.hosts:
            if other_host.tenant != host.tenant:
                assert other_host.data_key not in host.data.peers, f"{host} knows {other_host}"
                leaked = other_host.app.pings.keys() & host.app.received
                assert not leaked, f"{host} has packets of {other_host}"


def check_thieves(site: Site) -> None:
    """Check that no attacker has read or forged a packet of a host that it did not steal."""
    for thief in site.thieves:
        foreign = thief.read - {thief.host.eid}
        assert not foreign, f"a thief has read packets for {foreign}"
        assert not thief.forged, f"a thief has forged packets: {thief.forged}"


def check_mappings(site: Site) -> None:
    """Check that the log has each host's last key and address, and the right holder.

    These are invariants 2 and 12.
    """
    lab = site.lab
    for host in filter(site.is_served, lab.hosts):
        keys = {locator.key for record in lab.records_of(host) for locator in record.locators}
        assert host.data_key in keys, f"the log lacks the key of {host}"
        # An idle host may notice only after minutes that its NAT has another address.
        if host.address not in lab.network.gateways:
            assert lab.registered_addresses(host) == [str(host.address)], f"{host} has moved"
    if site.is_served(site.master):
        holder = lab.state.holder(lab.state.peers[GROUP])
        assert holder is not None, "the group has no holder"
        assert holder.name == site.master.name, f"{holder.name} holds the group without its address"


def check_tunnels(site: Site) -> None:
    """Check that no open tunnel, even an idle one, has a withdrawn right (invariants 9, 11)."""
    for host in filter(site.is_served, site.lab.hosts):
        for peer in site.neighbours(host):
            if host.tunnel_state(peer) in {"up", "silent"}:
                assert site.may_meet(host, peer), f"{host} keeps its tunnel to {peer}"
                _check_grants(site, peer, host)


def check_gateways(site: Site) -> None:
    """Check that both members have exactly the served devices, and no withdrawn right.

    These are invariants 9 and 11.
    """
    for member in site.members:
        for device in site.devices:
            is_known = device.key in member.devices.peers
            if not (site.is_served(member) and site.is_served(device)):
                assert not is_known, f"{member} keeps {device}"
            elif site.is_served(site.master):
                assert is_known, f"{member} lacks {device}"
        for client, server in site.device_pairs():
            is_served = site.is_served(client) and site.is_served(server)
            if is_served and member.services(client.eid, server.eid):
                _check_services(site, member, client, server)


def check_traffic(site: Site) -> None:
    """Check that exactly the allowed pairs of hosts connect, with exactly their rights.

    These are invariants 9 and 11.
    """
    pings = {
        (host, peer): host.app.ping_every(1.0, peer.eid, PINGS)
        for host in site.lab.hosts
        for peer in site.neighbours(host)
    }
    # The group has no tag, so only a site without a policy may use its LAN.
    has_lan = 0 not in site.policies and site.is_served(site.master)
    printing = {
        client: client.app.ping_every(1.0, PRINTER, PINGS)
        for client in site.clients
        if has_lan and site.is_served(client)
    }
    site.lab.run(PINGS)
    for (host, peer), numbers in pings.items():
        if site.may_meet(host, peer):
            _check_answered(host, peer, numbers)
            _check_grants(site, host, peer)
        elif site.is_served(peer) or site.is_served(host):
            assert not set(numbers) & set(peer.app.received), f"{host} still reaches {peer}"
    for client, numbers in printing.items():
        _check_answered(client, site.master, numbers)


def check_device_traffic(site: Site) -> None:
    """Check that exactly the allowed pairs with a device connect, with exactly their rights.

    The hosts have just exchanged traffic, so no ping has to repair a tunnel.
    """
    pings = {
        (client, server): client.app.ping_every(1.0, server.eid, ANSWERED)
        for client, server in site.device_pairs()
    }
    site.lab.run(ANSWERED)
    for (client, server), numbers in pings.items():
        if site.may_pass_gateway(client, server):
            _check_answered(client, server, numbers)
            _check_services(site, site.master, client, server)
        else:
            assert not set(numbers) & set(server.app.received), f"{client} still reaches {server}"


def check_quiet(site: Site) -> None:
    """Check that after the traffic no packet is queued, and only NATs get keepalives.

    This is invariant 6.
    """
    site.lab.run(QUIET_S)
    gateways = site.lab.network.gateways
    for host in site.lab.hosts:
        assert not host.counter("now.queued_packets"), f"{host} still holds packets"
        for peer in site.neighbours(host):
            tunnel = host.data.peers.get(peer.data_key)
            if tunnel and host.address not in gateways and peer.address not in gateways:
                assert not tunnel.keepalive_s, f"{host} sends keepalives to {peer}"


def _check_answered(host: Node, peer: Node, numbers: list[int]) -> None:
    last = set(numbers[-ANSWERED:])
    assert last <= set(peer.app.received), f"{host} does not reach {peer}"
    assert last <= host.app.answered.keys(), f"{host} gets no answer from {peer}"


def _check_grants(site: Site, source: Host, destination: Host) -> None:
    """Compare a host's filter with the policy, for a peer and for the pool that the peer holds."""
    has_policy = source.tenant in site.policies
    assert destination.agent.access.is_enforced == has_policy, f"{destination} errs about a policy"
    if has_policy:
        _check_prefix(site, ip_network(source.eid), [source], destination)
        if source is site.master:
            _check_prefix(site, POOL, site.pool_of(source), destination)


def _check_prefix(site: Site, prefix: IPNetwork, sources: Sequence[Node], host: Host) -> None:
    grants = host.agent.access.grants.get(prefix, "").split()
    ports = {grant for grant in grants if not grant.endswith(",reply")}
    wanted = site.ports(sources, [host])
    wanted |= {f"{port},to={POOL}" for port in site.ports(sources, site.pool_of(host))}
    assert ports == wanted, f"{prefix} may open {ports} at {host}, and not {wanted}"


def _check_services(site: Site, member: Member, client: Node, server: Node) -> None:
    """Compare a gateway's filter with the policy, for one pair."""
    ports = member.services(client.eid, server.eid)
    wanted = site.ports([client], [server]) if 0 in site.policies else None
    assert ports == wanted, f"{member} lets {client} open {ports} at {server}, and not {wanted}"
