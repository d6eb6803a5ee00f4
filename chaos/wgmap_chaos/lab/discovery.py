"""Inspect a running lab to produce the content of ``lab.json``."""

from collections.abc import Mapping, Sequence
from ipaddress import IPv6Address

from wgmap.protocol.devices import DEVICE_PORT
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.inventory import (
    AgentEntry,
    BareHost,
    DeviceEntry,
    EtcdEntry,
    GroupEntry,
    Inventory,
    Pids,
    ServerEntry,
    UnderlayBridge,
)
from wgmap_chaos.lab.settings import etcd_cluster
from wgmap_chaos.lab.topology import FLOATING, Agent, Paths, Server, Topology


def take(
    topology: Topology, controls: Mapping[str, IPv6Address], devices: Sequence[DeviceEntry] = ()
) -> Inventory:
    """Return a running lab's inventory; ``controls`` has the agents' control tunnel addresses."""
    paths = topology.paths
    return Inventory(
        servers=tuple(_server(server, paths) for server in topology.servers),
        agents=tuple(_agent(agent, topology, controls[agent.name]) for agent in topology.agents),
        nats=topology.nats,
        hosts=tuple(
            BareHost(
                name=host.name,
                netns=host.netns,
                underlay=tuple(address.ip for address in host.underlay),
                state_dir=paths.state(host.name),
            )
            for host in topology.bare
        ),
        etcd=_etcd(topology),
        groups=_groups(topology),
        devices=tuple(devices),
        is_signed=topology.is_signed,
        signed_agents=topology.signed_agents,
        underlay_bridge=UnderlayBridge(netns=topology.netns, name=topology.bridge),
    )


def _groups(topology: Topology) -> tuple[GroupEntry, ...]:
    group = topology.group
    if group is None:
        return ()
    entry = GroupEntry(
        name=group.options.name,
        address=FLOATING,
        port=DEVICE_PORT,
        prefixes=group.prefixes,
        members=group.options.members,
        key=str(PrivateKey.parse(topology.paths.gateway_key.read_text()).public),
        is_exit=group.options.is_exit,
        home_netns=group.home.netns,
        internet_netns=group.internet.netns,
        lan_netns=group.lan_netns,
    )
    return (entry,)


def _etcd(topology: Topology) -> tuple[EtcdEntry, ...]:
    cluster = etcd_cluster(topology)
    if cluster is None or topology.etcd is None:
        return ()
    netns = topology.etcd.netns
    return tuple(
        EtcdEntry(name=member.name, netns=netns, pid=member.pid, endpoint=member.endpoint)
        for member in cluster.members
    )


def _server(server: Server, paths: Paths) -> ServerEntry:
    return ServerEntry(
        name=server.name,
        netns=server.netns,
        underlay=server.underlay[0].ip,
        control=server.control,
        mesh=server.mesh,
        underlay_port=server.port.host,
        control_interface=server.control_interface,
        mesh_interface=server.mesh_interface,
        pids=observation.server_pids(server.netns, paths.state(server.name)),
        wireguard=_wireguard(server.control_interface, server.mesh_interface),
        state_dir=paths.state(server.name),
        admin_socket=paths.socket(server.name),
        config=paths.config(server.name),
    )


def _agent(agent: Agent, topology: Topology, control: IPv6Address) -> AgentEntry:
    paths = topology.paths
    return AgentEntry(
        name=agent.name,
        netns=agent.netns,
        underlay=tuple(address.ip for address in agent.underlay),
        underlay_port=agent.port.host,
        control=control,
        eids=tuple(eid.network_address for eid in agent.eids),
        data_interface=agent.data_interface,
        control_interface=agent.control_interface,
        tun=agent.tun,
        nat=agent.nat,
        tenant=topology.tenant_of(agent),
        pids={"agent": observation.agent_pid(agent.netns, paths.config(agent.name))},
        wireguard=_wireguard(agent.control_interface, agent.data_interface),
        state_dir=paths.state(agent.name),
        socket=paths.socket(agent.name),
        config=paths.config(agent.name),
        gateway_interface=agent.gateway_interface if topology.is_member(agent) else None,
    )


def _wireguard(*interfaces: str) -> Pids:
    return {interface: observation.wireguard_pid(interface) for interface in interfaces}
