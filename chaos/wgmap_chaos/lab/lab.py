"""``Lab``: the handle on a running lab that tests, benchmarks, faults and the demo share.

A lab is a set of map servers and agents in network namespaces on this machine.

Create a lab for the duration of a block::

    with Lab(servers=3, agents=2, delay_ms=20) as lab:
        source, target = lab.file.agents
        assert lab.ping(source, target) is not None

``Lab(directory)`` without ``with`` attaches to a lab that is already running there.
"""

import asyncio
import itertools
import json
import tempfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol, Self

from wgmap.addresses import IPAddress
from wgmap.cli.api_client import Client, Values
from wgmap.errors import UnavailableError, WgmapError
from wgmap_agent.config import place
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab import admin, commands, environment, inventory, observation, shell, topology
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.environment import Environments
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_chaos.lab.gateways import FloatingAddress
from wgmap_chaos.lab.inventory import AgentEntry, BareHost, GroupEntry, Inventory, Pids, ServerEntry
from wgmap_chaos.lab.mover import Mover
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.observation import SERVER_ROLES, role_of
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.settings import etcd_cluster
from wgmap_chaos.lab.topology import Engine, GroupOptions, NatGroup, Paths, Topology
from wgmap_chaos.lab.waiting import Deadline, until, until_true

HEALTHY_TIMEOUT_S = 60.0
SETTLE_TIMEOUT_S = 120.0  # An agent gives up a handshake after 90 s.
COMMAND_TIMEOUT_S = 120.0
# An idle agent hears from a server only at its check there.
MAX_RESPONSE_AGE_S = Settings().renew_s + 60


class Lab:
    """Map servers and agents in network namespaces, connected by real WireGuard.

    Methods raise LabError unless they say otherwise. Plain methods block; code with an event loop
    to keep running calls the slow ones through ``asyncio.to_thread``.
    """

    def __init__(  # noqa: PLR0913  # the options of `lab up`
        self,
        directory: Path | None = None,
        *,
        servers: int = 3,
        responders: int = 1,
        agents: int = 4,
        hosts: int = 0,
        nats: Sequence[NatGroup] = (),
        engine: Engine = Engine.EMBEDDED,
        group: GroupOptions | None = None,
        no_udp: Sequence[str] = (),
        delay_ms: float = 0.0,
        environments: Environments = environment.nothing,
        is_signed: bool = False,
        signed_agents: int = 0,
        founder: str = "",
    ) -> None:
        """Describe a lab. Without ``directory`` it gets a temporary one when it is entered.

        The keyword arguments matter only to ``with``; see ``commands.up``. ``delay_ms`` is the
        underlay's one-way delay.
        """
        self._directory = directory
        self._up = partial(
            commands.up,
            servers=servers,
            responders=responders,
            agents=agents,
            hosts=hosts,
            nats=nats,
            engine=engine,
            group=group,
            no_udp=no_udp,
            quality=Quality(delay_ms),
            environments=environments,
            is_signed=is_signed,
            signed_agents=signed_agents,
            founder=founder,
        )
        self._cleanup = ExitStack()
        self._serials = itertools.count(1)
        self.replaced: list[str] = []  # servers that were replaced, in order
        self.new_keys: dict[str, str] = {}  # the current control keys of those servers

    def __enter__(self) -> Self:
        """Bring the lab up, and wait until every agent is registered. Call in the main thread."""
        with ExitStack() as stack:
            if self._directory is None:
                name = stack.enter_context(tempfile.TemporaryDirectory(prefix="wgmap-lab-"))
                self._directory = Path(name)
            self._up(self.directory)
            stack.callback(commands.down, self.directory)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._cleanup.close()

    # Inventory

    @property
    def directory(self) -> Path:
        """The directory with the lab's configuration, state and logs."""
        assert self._directory is not None, "a lab without a directory must be entered first"
        return self._directory

    @cached_property
    def paths(self) -> Paths:
        """The locations of the lab's files."""
        return topology.paths(self.directory)

    @property
    def file(self) -> Inventory:
        """The inventory, read from ``lab.json``; its pids change when daemons are restarted."""
        return inventory.read(self.paths.inventory)

    @cached_property
    def plan(self) -> Topology:
        """The lab's topology, which includes NAT routers and both ends of every link."""
        return commands.planned(self.directory, self.file)

    @property
    def etcd(self) -> EtcdCluster:
        """A new handle on the lab's etcd; raises LabError with the embedded engine."""
        if cluster := etcd_cluster(self.plan):
            return cluster
        raise LabError("this lab has no etcd")

    @cached_property
    def movers(self) -> dict[str, Mover]:
        """For each agent by name, the ``Mover`` that changes its underlay addresses."""
        return {agent.name: Mover(agent) for agent in self.file.agents}

    @property
    def server_names(self) -> list[str]:
        """The names of the servers."""
        return [server.name for server in self.plan.servers]

    @property
    def agent_names(self) -> list[str]:
        """The names of the agents."""
        return [agent.name for agent in self.plan.agents]

    def agents_of(self, tenant: str) -> list[str]:
        """Return the names of a tenant's agents."""
        return [agent.name for agent in self.plan.agents if self.plan.tenant_of(agent) == tenant]

    def server(self, name: str) -> ServerEntry:
        """Return a server by name; raises NotFoundError."""
        return self.file.server(name)

    def agent(self, name: str) -> AgentEntry:
        """Return an agent by name; raises NotFoundError."""
        return self.file.agent(name)

    def netns(self, name: str) -> str:
        """Return the name of a host's or a device's namespace; raises NotFoundError."""
        for node in self.plan.nodes:
            if node.name == name:
                return node.netns
        return self.file.device(name).netns

    def overlay_addresses(self, name: str) -> tuple[IPAddress, ...]:
        """Return an agent's or a device's addresses in the overlay, IPv4 first."""
        if name in self.agent_names:
            return self.agent(name).eids
        return self.file.device(name).addresses

    def addresses(self, name: str) -> tuple[IPAddress, ...]:
        """Return a host's current underlay addresses, IPv4 first, followed by that of its NAT."""
        if name in self.movers:
            return (*self.movers[name].addresses, *self._nat_addresses(name))
        node = next(node for node in self.plan.nodes if node.name == name)
        return tuple(interface.ip for interface in node.underlay)

    def public_addresses(self, name: str) -> tuple[IPAddress, ...]:
        """Return the source addresses of an agent's packets as other hosts see them."""
        return self._nat_addresses(name) or self.movers[name].addresses

    def _nat_addresses(self, name: str) -> tuple[IPAddress, ...]:
        agent = next(agent for agent in self.plan.agents if agent.name == name)
        return tuple(address.ip for address in agent.entrance.underlay) if agent.router else ()

    def unique_name(self) -> str:
        """Return a new name for an nft table or a cgroup, so that concurrent faults don't clash."""
        return f"chaos{next(self._serials)}"

    # Processes

    def pids(self, name: str, roles: Collection[str] = SERVER_ROLES) -> list[int]:
        """Return the live processes of a server that have one of these roles."""
        return [pid for pid in self.processes(name, roles).values() if pid is not None]

    def processes(self, name: str, roles: Collection[str] = SERVER_ROLES) -> Pids:
        """Return the pids of a server's processes with these roles, by name; None if one is down.

        A process is named after its role, and further responders "responder-1" and so on.
        """
        pids = observation.server_pids(self.netns(name), self.paths.state(name))
        return {process: pid for process, pid in pids.items() if role_of(process) in roles}

    def role_pid(self, name: str, process: str) -> int | None:
        """Return the pid of a server's process of this name, or None if it is not running."""
        return self.processes(name).get(process)

    def start_servers(self, *names: str) -> None:
        """Start the named servers, or all, unless they are running; wait until they answer."""
        commands.start_servers(self.directory, names)

    def start_agents(self, *names: str) -> None:
        """Start the named agents, or all, unless they are running; wait until they answer."""
        commands.start_agents(self.directory, names)

    def start_etcd(self) -> None:
        """Start the members of etcd that are not running; wait until all serve."""
        commands.start_etcd(self.directory)

    def run(self, netns: str, *argv: str, timeout_s: float = 30.0, check: bool = True) -> str:
        """Run a program in a namespace and return its output."""
        return Namespace(netns).run(*argv, timeout_s=timeout_s, check=check)

    # The underlay

    @contextmanager
    def underlay(self, *, delay_ms: float = 0.0, loss_percent: float = 0.0) -> Iterator[None]:
        """Give the underlay one-way delay and loss during the block, and neither afterwards."""
        try:
            commands.set_quality(self.directory, delay_ms, loss_percent)
            yield
        finally:
            commands.set_quality(self.directory, 0, 0)

    def divert(self, source: str, target: str, extra_ms: float) -> None:
        """Add delay to the packets from one host to another; 0 removes it."""
        commands.divert(self.directory, source, target, extra_ms)

    @contextmanager
    def only_port(self, netns: str, port: int) -> Iterator[None]:
        """Let a host send UDP on the underlay to only one port during the block."""
        rule = f"meta oiftype ether udp dport != {port} drop"
        chain = f"chain out {{ type filter hook postrouting priority 0; {rule}; }}"
        self.run(netns, "nft", f"table inet only {{ {chain}; }}")
        try:
            yield
        finally:
            self.run(netns, "nft", "delete table inet only")

    # Agents

    def join(self, host: BareHost, invitation: str) -> str:
        """Run ``wgmap-agent join``, which waits for the registration, and return its output."""
        argv = [shell.program("wgmap-agent"), "join", f"--state-dir={host.state_dir}"]
        return Namespace(host.netns).run(*argv, text=invitation, timeout_s=COMMAND_TIMEOUT_S)

    def ping(
        self,
        source: AgentEntry,
        target: AgentEntry,
        eid: IPAddress | None = None,
        wait_s: float = 20.0,
    ) -> float | None:
        """Send one packet to an EID of the target; return its round trip in ms, None if lost."""
        return first_reply_ms(source.netns, str(eid or target.eids[0]), wait_s)

    def forget(self, first: AgentEntry, second: AgentEntry) -> None:
        """Remove the tunnel between two agents, so that their next packet must set up a new one."""
        forget(first, second)

    def agent_status(self, agent: AgentEntry) -> Any:
        """Return ``wgmap-agent status --json``, or None if the agent does not answer."""
        return observation.agent_status(agent.socket)

    def preferred_server(self, agent: AgentEntry) -> ServerEntry:
        """Return the server that an agent asks first; raises UnavailableError."""
        servers = request(agent.socket, {"op": "status"})["servers"]
        return self.server(next(server["name"] for server in servers if server["preferred"]))

    # The group and its devices

    @property
    def group(self) -> GroupEntry:
        """The lab's group; raises LabError if it has none."""
        for group in self.file.groups:
            return group
        raise LabError("this lab has no group: create one with `lab up --group access=a1,a2`")

    @property
    def floating(self) -> FloatingAddress:
        """The group's floating address, as in ``lab.floating.move("a2")``."""
        assert self.plan.group is not None, "this lab has a group"
        return FloatingAddress(self.plan.group)

    @property
    def devices(self) -> list[StockDevice]:
        """The devices d1, d2 and so on."""
        return [StockDevice(entry) for entry in self.file.devices]

    def add_device(self, *options: str) -> StockDevice:
        """Enrol the next device with options of ``wgmap device add``, and run ``wg-quick up``."""
        return StockDevice(commands.add_device(self.directory, options))

    def reenrol(self, device: StockDevice, *options: str) -> StockDevice:
        """Give a device whose peer was deleted a new key and file, and run ``wg-quick up``."""
        return StockDevice(commands.reenrol_device(self.directory, device.name, options))

    # Servers

    def wgmap(self, *arguments: str, server: ServerEntry | None = None, check: bool = True) -> str:
        """Run the ``wgmap`` program against a server (default: the first); return its output."""
        return admin.wgmap(self.plan, *arguments, server=server.name if server else "", check=check)

    def status(self, server: ServerEntry | None = None) -> Any:
        """Return ``wgmap status --json`` of a server (default: the first); raises WgmapError."""
        return self._client(server).get("/v1/status")

    def resolve(self, eid: IPAddress, server: ServerEntry | None = None) -> Any:
        """Return ``wgmap resolve --json`` of a server (default: the first); raises WgmapError."""
        return self._client(server).get(f"/v1/resolve?eid={eid}")

    def _client(self, server: ServerEntry | None) -> Client:
        # Use the socket: starting the program would take longer than most things measured.
        return Client((server or self.file.servers[0]).admin_socket)

    async def get(self, name: str, resource: str, **query: str) -> Any:
        """GET a resource from a server's admin API; return None on any failure."""
        return await asyncio.to_thread(self._get, name, resource, **query)

    def _get(self, name: str, resource: str, **query: str) -> Any:
        with suppress(UnavailableError):
            return observation.admin_get(self.paths.socket(name), resource, **query)
        return None

    async def change(
        self, method: str, path: str, body: Values | tuple[()] = (), skip: str = ""
    ) -> Any:
        """Send an admin API request to each server but ``skip`` until one has applied it."""
        clients = [Client(self.paths.socket(name)) for name in self.server_names if name != skip]
        responses = []

        async def is_applied() -> bool:
            for client in clients:
                try:
                    responses.append(await asyncio.to_thread(client.change, method, path, body))
                except UnavailableError:
                    continue
                except WgmapError:
                    return False
                return True
            return False

        await until(is_applied, f"{method} {path}")
        return responses[0]

    async def mapping_problem(self, name: str) -> str:
        """Describe a server whose mapping of an agent is stale; return "" if all are current."""
        expected = {str(address) for address in self.public_addresses(name)}
        private = {str(address) for address in self.addresses(name)} - expected
        agent = self.agent(name)
        for server, eid in itertools.product(self.server_names, agent.eids):
            mapping = await self.get(server, "/v1/resolve", eid=str(eid), tenant=agent.tenant)
            if mapping is None or not mapping["authoritative"]:
                return f"{server} has no authoritative answer for {eid}"
            actual = {endpoint["address"] for endpoint in mapping["endpoints"]}
            if actual - private != expected:
                return f"{server}: {eid} at {sorted(actual)}, not {sorted(expected)}"
        return ""

    # Waiting

    def settle(self) -> None:
        """Wait until every change that was committed or begun before this call has propagated.

        All processes of the servers have then applied the log, and agents have acknowledged every
        notification about it. No agent, not even on a host that has joined, has a registration, a
        lookup, a handshake or a change of its host pending, and gateways have polled for the
        changes and applied them. All daemons must run and reach each other.

        This does not wait for what a timer begins: a search for a better path, the next check,
        or the expiry of a cached denial.
        """
        deadline = Deadline(SETTLE_TIMEOUT_S)
        sockets = self._agent_sockets()
        indexes: list[int] = []

        def has_log_rested() -> bool:
            # An agent that follows a change writes to the log in turn, which concerns other agents.
            indexes.append(min(self._settle_server(name, deadline) for name in self.server_names))
            for socket in sockets:
                _settle_agent(socket, deadline)
            return indexes[-1] in indexes[:-1]

        deadline.wait(has_log_rested, lambda: f"the log rests; its indexes: {indexes}", poll_s=0)
        gateways = {socket: _polling_gateway(socket) for socket in sockets}
        for socket, gateway in gateways.items():
            if gateway:
                _settle_gateway(socket, gateway["polls"], deadline)

    def _agent_sockets(self) -> list[Path]:
        """Return the control sockets of the lab's agents, including hosts that joined later."""
        sockets = [agent.socket for agent in self.file.agents]
        for host in self.file.hosts:
            config = host.state_dir / "agent.toml"
            if observation.agent_pid(host.netns, config):
                sockets.append(place(config).socket)
        return sockets

    def _settle_server(self, name: str, deadline: Deadline) -> int:
        """Wait until a server has applied all committed changes, and notified the agents of them.

        Returns the log index that it has reached.
        """

        def caught_up() -> Any:
            # An authoritative answer follows a read barrier of the replica and the admin process.
            mapping = self._get(name, "/v1/resolve", eid=str(topology.OVERLAY[0][0]))
            return mapping and mapping["authoritative"] and self._get(name, "/v1/digest")

        index: int = deadline.wait(caught_up, lambda: f"{name} catches up")["applied_index"]

        def reports() -> Any:
            return (self._get(name, "/v1/counters") or {}).get("responders") or [{}]

        def has_delivered(report: dict[str, int]) -> bool:
            if report.get("index", 0) < index:
                return False
            return not (report["tenants_notifying"] or report["notifications_pending"])

        deadline.wait(
            lambda: all(map(has_delivered, reports())),
            lambda: f"the responders of {name} deliver the index {index}: {reports()}",
        )
        return index

    async def wait_for_leader(self) -> str:
        """Wait until a majority of the servers name the same leader, and return its name."""

        async def majority_leader() -> str | None:
            statuses = await asyncio.gather(
                *(self.get(name, "/v1/status") for name in self.server_names)
            )
            votes = [
                status["leader"] for status in statuses if status is not None and status["leader"]
            ]
            return next((name for name in votes if votes.count(name) * 2 > len(statuses)), None)

        return await until(majority_leader, "a leader")

    def wait_until_healthy(self) -> str:
        """Wait until all servers are authoritative and answer every agent; return the leader."""

        def describe() -> str:
            agents = [self.agent_status(agent) for agent in self.file.agents]
            return f"a healthy lab; leader: {self._healthy_leader()}, agents: {agents}"

        def leader_if_healthy() -> str | None:
            leader = self._healthy_leader()
            return leader if all(map(self._reaches_all_servers, self.file.agents)) else None

        return Deadline(HEALTHY_TIMEOUT_S).wait(leader_if_healthy, describe)

    def _healthy_leader(self) -> str | None:
        leaders: set[str | None] = set()
        for name in self.server_names:
            status = self._get(name, "/v1/status")
            if status is None or not all(server["authoritative"] for server in status["servers"]):
                return None
            leaders.add(status["leader"])
        return leaders.pop() if len(leaders) == 1 else None

    def _reaches_all_servers(self, agent: AgentEntry) -> bool:
        status = self.agent_status(agent)
        if status is None or not status["registered"]:
            return False
        ages = [server["last_response_s"] for server in status["servers"]]
        has_preferred = any(server["preferred"] for server in status["servers"])
        return has_preferred and all(age is not None and age < MAX_RESPONSE_AGE_S for age in ages)

    async def wait_until_registered(self, name: str) -> None:
        """Wait until an agent reports that it is registered."""
        agent = self.agent(name)

        async def is_registered() -> bool:
            status = await asyncio.to_thread(self.agent_status, agent)
            return bool(status and status["registered"])

        await until(is_registered, f"{name} is registered")

    async def wait_for_restart(self, name: str, process: str, old_pid: int) -> None:
        """Wait until a server's supervisor has replaced one of its processes."""
        await until_true(
            lambda: self.role_pid(name, process) not in (None, old_pid), f"{name}: a new {process}"
        )

    async def delete_interfaces(self, netns: str, interfaces: Iterable[str]) -> None:
        """Delete those of these interfaces that exist, and wait until all are gone."""
        names = set(interfaces)
        script = "".join(f"link delete dev {name}\n" for name in names)
        delete = "ip", "-force", "-batch", "-"
        await asyncio.to_thread(Namespace(netns).run, *delete, text=script, check=False)

        async def are_deleted() -> bool:
            links = await asyncio.to_thread(Namespace(netns).ip, "-json", "link", "show")
            return not names & {link.get("ifname") for link in json.loads(links)}

        await until(are_deleted, f"{', '.join(sorted(names))} deleted")


def _settle_agent(socket: Path, deadline: Deadline) -> None:
    def status() -> Any:
        return observation.agent_status(socket) or {}

    deadline.wait(lambda: status().get("settled"), lambda: f"{socket} settles: {status()}")


def _polling_gateway(socket: Path) -> Any:
    """Return the status of an agent's gateway, or None unless it is polling the servers."""
    status = observation.agent_status(socket) or {}
    gateway = status.get("gateway")
    return gateway if gateway and gateway["is_running"] and status["registered"] else None


def _settle_gateway(socket: Path, former_polls: int, deadline: Deadline) -> None:
    def has_followed() -> bool:
        gateway = _polling_gateway(socket)
        if gateway is None:
            return True
        # The next answer may have left its server before the change, so it takes two.
        has_polled = gateway["polls"] not in (former_polls, former_polls + 1)
        # A subscribed gateway has acknowledged the servers' notices.
        is_informed = has_polled or gateway["is_subscribed"]
        return is_informed and not gateway["is_refreshing"]

    deadline.wait(has_followed, lambda: f"the gateway polls: {_polling_gateway(socket)}")


class RunningAgent(Protocol):
    """An agent's control socket and overlay addresses, which ``forget`` needs to drop a tunnel."""

    @property
    def socket(self) -> Path:
        """The agent's control socket."""

    @property
    def eids(self) -> Sequence[object]:
        """The agent's overlay addresses."""


def forget(first: RunningAgent, second: RunningAgent, transit_s: float = 0.0) -> None:
    """Make two agents drop their tunnel and each other's mapping.

    Both are asked repeatedly until neither knew the other: a tunnel setup between the two requests
    would leave one agent with a session that the other has lost. ``transit_s`` is the pause between
    repetitions, and must cover a notification in transit. Raises UnavailableError or LabError.
    """

    def have_forgotten() -> bool:
        knew_peer = [
            request(agent.socket, {"op": "forget", "eid": str(peer.eids[0])})["found"]
            for agent, peer in ((first, second), (second, first))
        ]
        return not any(knew_peer)

    Deadline(20.0).wait(have_forgotten, lambda: "the agents have forgotten each other", transit_s)
