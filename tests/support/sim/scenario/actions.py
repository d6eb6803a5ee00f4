"""The events and faults of the random scenario. Each action returns its own description.

To add a feature or a fault, write its action, list it in ACTIONS, and end the fault in ``heal``.
"""

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from typing import TypeAlias

from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN
from support.sim.agents.cluster import Responder
from support.sim.agents.device import GATEWAY_EID
from support.sim.agents.host import Host
from support.sim.agents.lab import Node
from support.sim.agents.network import Fault
from support.sim.agents.thief import FORGERIES, Thief
from support.sim.scenario.site import DEVICE_NATS, PRINTER, TAGS, TENANT, Rule, Site
from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import Revoke, SetPolicy, SetSuspended, SuspendTenant

Action: TypeAlias = Callable[[Site, Host], object]
PORTS = "tcp/22", "tcp/5432", "udp/53"
LOST_KINDS = (
    "data.init",
    "data.response",
    "data.data",
    "early",
    "ctl.init",
    "ctl.data.request",
    "ctl.data.reply",
    "ctl.data.register",
    "ctl.data.notify",
    "ctl.data.push",
    "ctl.data.ack",
    "ctl.data.gateway",
    "device.init",
    "device.response",
    "device.data",
)

# Traffic


def ping(site: Site, host: Host) -> object:
    peer = site.rng.choice(site.neighbours(host))
    interval_s, count = site.rng.choice(((0.0, 1), (0.0, 130), (0.5, 20)))
    host.app.ping_every(interval_s, peer.eid, count)
    return f"{host} to {peer}, {count} times"


def ping_the_lan(site: Site, _: Host) -> object:
    client = site.rng.choice(site.clients)
    client.app.ping_every(0.5, PRINTER, 10)
    return client


def ping_through_gateway(site: Site, _: Host) -> object:
    client, server = site.rng.choice(site.device_pairs())
    client.app.ping_every(0.5, server.eid, 10)
    return f"{client} to {server}"


# Hosts


def move(site: Site, host: Host) -> object:
    """Give a host a new public address, or restart its NAT with or without a new address."""
    nat = site.lab.network.gateways.get(host.address)
    if nat is None:
        host.move(f"192.0.2.{next(site.numbers) + 1}")
    elif nat.kind == "firewall" or nat.upstream:
        nat.restart()
    else:
        nat.restart(ip_address(f"198.51.100.{next(site.numbers)}"))
    return host


def reboot(site: Site, host: Host) -> object:
    host.reboot(new_key=site.rng.choice((None, next(site.numbers))))
    host.set_group_address(has_address=host is site.master)
    return host


def rotate_key(site: Site, host: Host) -> object:
    host.rotate(next(site.numbers))
    return host


def restart_agent(_: Site, host: Host) -> object:
    host.start()
    return host


def stop_agent(_: Site, host: Host) -> object:
    host.stop()
    return host


def slow_agent_down(site: Site, host: Host) -> object:
    host.message_cost_s = site.rng.choice((0.001, 0.02))
    host.dump_wait_s = site.rng.choice((0.0, 0.3))
    return host


def flush_kernel(_: Site, host: Host) -> object:
    host.flush_kernel()
    return host


def forget_peer(site: Site, host: Host) -> object:
    peer = site.rng.choice(site.neighbours(host))
    if host.is_running:
        host.call(host.agent.forget, peer.eid)
    return f"{host} forgets {peer}"


# Gateways and devices


def fail_over(site: Site, _: Host) -> object:
    """Move the group's address to the other member."""
    site.master.set_group_address(has_address=False)
    site.master = site.standby
    site.master.set_group_address(has_address=True)
    return site.master


def split_brain(site: Site, _: Host) -> object:
    """Give the group's address to the other member too."""
    site.standby.set_group_address(has_address=True)
    return site.standby


def restart_gateway(site: Site, _: Host) -> object:
    action = site.rng.choice((restart_agent, stop_agent, reboot))
    return f"{action.__name__} {action(site, site.master)}"


def roam(site: Site, _: Host) -> object:
    device = site.rng.choice(site.devices)
    device.roam(next(site.numbers), site.rng.choice(DEVICE_NATS))
    return device


def reconnect(site: Site, _: Host) -> object:
    device = site.rng.choice(site.devices)
    device.up()
    return device


# The network and the servers


def lose_messages(site: Site, _: Host) -> object:
    fault = Fault(site.rng.choice(LOST_KINDS), count=site.rng.choice((1, 3, 20)))
    site.lab.network.faults.append(fault)
    return f"{fault.count} of {fault.kind}"


def set_loss(site: Site, _: Host) -> object:
    network = site.lab.network
    network.loss = site.rng.choice((0.0, 0.05, 0.3))
    network.jitter_s = site.rng.choice((0.0, 0.005, 0.03))
    return f"{network.loss:.0%}, with {network.jitter_s} s of jitter"


def kill_server(site: Site, _: Host) -> object:
    server = site.rng.choice(site.lab.servers)
    server.die()
    return server


def cut_server_off(site: Site, _: Host) -> object:
    server = site.rng.choice(site.lab.servers)
    server.cut_off()
    return server


def restart_server(site: Site, _: Host) -> object:
    server = site.rng.choice(site.lab.servers)
    _bring_back(site, server)
    return server


def _bring_back(site: Site, server: Responder) -> None:
    server.revive()
    server.is_cut_off = False
    server.restart()
    if not site.has_quorum:
        server.set_lease(0.0)


def toggle_quorum(site: Site, _: Host) -> object:
    site.has_quorum = not site.has_quorum
    if site.has_quorum:
        site.lab.regain_quorum()
        return "regained"
    site.lab.lose_quorum()
    return "lost"


def lie(site: Site, _: Host) -> object:
    """Compromise a client's disk and some servers, and impersonate one host to another."""
    lab = site.lab
    rng = site.rng
    stolen = rng.choice(site.clients)
    victim, target = rng.sample(site.neighbours(stolen), 2)
    if not all(site.is_served(host) and lab.records_of(host) for host in (stolen, victim, target)):
        return "nothing, because a host has no mapping"
    thief = Thief(lab, stolen, ip_address(f"203.0.113.{next(site.numbers)}"))
    site.thieves.append(thief)
    forgery = rng.choice(FORGERIES)
    servers = rng.sample(lab.servers, rng.choice((1, 3)))
    thief.lie_about(victim, forgery, servers)
    target.app.ping_every(0.5, victim.eid, 16)
    record = forgery(lab.records_of(victim)[0], thief.stolen)
    thief.call(target, replace(record, authoritative=rng.random() < 0.8), victim.eid)
    return f"{stolen} is {victim} for {target}, {forgery.__name__}, at {len(servers)} servers"


# Commands, which need a quorum


def change_policy(site: Site, host: Host) -> object:
    """Put up to four random rules in force in a host's tenant, or remove its policy."""
    rng = site.rng
    if host.tenant in site.policies and rng.random() < 0.3:
        del site.policies[host.tenant]
        site.commit(SetPolicy(TenantId(host.tenant), b"", "", ORIGIN))
        return f"none in tenant {host.tenant}"
    count = rng.choice((0, 2, 3, 4, 4))
    rules = [Rule(rng.choice(TAGS), rng.choice(TAGS), rng.choice(PORTS)) for _ in range(count)]
    site.policies[host.tenant] = rules
    text = "".join(rule(f"r{number}", *each) for number, each in enumerate(rules))
    for command in policy_commands(text, host.tenant):
        site.commit(command)
    return f"{rules} in tenant {host.tenant}"


def change_tag(site: Site, node: Node) -> object:
    site.tag(node)
    return f"{node} is {site.tags[node]}"


def suspend(site: Site, node: Node) -> object:
    if node not in site.suspended_nodes:
        site.suspended_nodes.append(node)
        site.commit(SetSuspended(node.name, TenantId(node.tenant), True, ORIGIN))
    return node


def resume_all(site: Site, _: Host) -> object:
    """End all suspensions of hosts and devices. A random node would seldom be a suspended one."""
    nodes = [node for node in site.suspended_nodes if node not in site.revoked]
    site.suspended_nodes.clear()
    for node in nodes:
        site.commit(SetSuspended(node.name, TenantId(node.tenant), False, ORIGIN))
    return [node.name for node in nodes]


def toggle_tenant(site: Site, _: Host) -> object:
    site.suspended_tenants ^= {TENANT}
    is_suspended = TENANT in site.suspended_tenants
    site.commit(SuspendTenant(TENANT, is_suspended, ORIGIN))
    return f"suspended: {is_suspended}"


def expire(site: Site, host: Host) -> object:
    """Withdraw a host's mappings, as the leader does if it has not renewed them for hours."""
    if site.is_served(host) and site.lab.records_of(host):
        site.lab.expire(host)
        site.expired.append(host)
    return host


def revoke(site: Site, _: Host) -> object:
    """Revoke the last client, whose agent then keeps running as an attacker's would."""
    host = site.clients[-1]
    if host not in site.revoked:
        site.revoked.append(host)
        site.lab.revoke(host.number)
    return host


def renew(site: Site, _: Host) -> object:
    site.lab.renew()
    return "all certificates"


def change_device_tag(site: Site, _: Host) -> object:
    return change_tag(site, site.rng.choice(site.enrolled_devices))


def suspend_device(site: Site, _: Host) -> object:
    return suspend(site, site.rng.choice(site.enrolled_devices))


def enrol_device(site: Site, _: Host) -> object:
    device = site.add_device()
    return f"{device} at {device.eid} is {site.tags[device]}"


def revoke_device(site: Site, host: Host) -> object:
    """Revoke a device. The last one gets a successor at once, and any other one sometimes."""
    device = site.rng.choice(site.enrolled_devices)
    site.revoked.append(device)
    site.commit(Revoke(device.name, ORIGIN))
    if site.enrolled_devices and site.rng.random() < 0.5:
        return device
    return f"{device}, and {enrol_device(site, host)}"


# An action that is listed several times is chosen that much more often.
ACTIONS: tuple[Action, ...] = (
    *(ping, ping, ping, ping, ping, ping_the_lan, ping_through_gateway),
    *(move, move, reboot, rotate_key, restart_agent, stop_agent, slow_agent_down),
    *(flush_kernel, forget_peer),
    *(fail_over, fail_over, split_brain, restart_gateway, roam, reconnect),
    *(lose_messages, set_loss, kill_server, cut_server_off, restart_server, toggle_quorum),
)
COMMANDS: tuple[Action, ...] = (
    *(change_policy, change_policy, change_policy, change_policy, change_policy, change_tag),
    *(suspend, suspend, resume_all, resume_all, toggle_tenant, expire, revoke),
    *(change_device_tag, change_device_tag, suspend_device, enrol_device, revoke_device),
)
SIGNED_ACTIONS: tuple[Action, ...] = (lie,) * 8
SIGNED_COMMANDS: tuple[Action, ...] = (renew,) * 3


def possible_actions(site: Site) -> tuple[Action, ...]:
    """Return the actions among which the next step chooses."""
    actions = ACTIONS + SIGNED_ACTIONS if site.lab.signing else ACTIONS
    commands = COMMANDS + SIGNED_COMMANDS if site.lab.signing else COMMANDS
    return actions + commands if site.has_quorum else actions


def _expel(site: Site, thief: Thief) -> None:
    """Disconnect an attacker, which may have replaced the sessions of the stolen key.

    WireGuard repairs such a session only after 15 s of unanswered packets.
    """
    thief.is_connected = False
    for peer in site.neighbours(thief.host):
        if thief.host.peer(peer.eid):
            thief.host.app.ping_every(10.0, peer.eid, 3)


def heal(site: Site) -> None:
    """End all faults. The operator's changes stay."""
    lab = site.lab
    lab.network.loss = 0.0
    lab.network.jitter_s = 0.0
    lab.network.faults.clear()
    site.has_quorum = True
    lab.regain_quorum()
    for server in lab.servers:
        if server.is_cut_off or server.rewrite:
            _bring_back(site, server)
    lab.revive_servers()
    site.standby.set_group_address(has_address=False)
    site.master.set_group_address(has_address=True)
    for host in lab.hosts:
        host.message_cost_s = 0.0
        host.dump_wait_s = 0.0
        # An agent would notice an expiry only at its next renewal, minutes later.
        if not host.is_running or host in site.expired:
            host.start()
    site.expired.clear()
    for thief in site.thieves:
        if thief.is_connected:
            _expel(site, thief)
    # With keepalives alone, a device that its gateway has forgotten returns only after minutes.
    for device in site.devices:
        device.app.ping_every(15.0, GATEWAY_EID, 3)
