"""Start a lab's map servers and agents, and wait until they are ready."""

import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap_chaos.lab import environment, interruption, observation, removal, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.founding import INVITE_PATH
from wgmap_chaos.lab.settings import etcd_cluster
from wgmap_chaos.lab.topology import DEFAULT_TENANT, RESOLVERS, Agent, Host, Paths, Server, Topology
from wgmap_chaos.lab.waiting import POLL_S, Deadline

ORPHAN_GRACE_S = 3.0
AGENT_POLL_S = 0.3


def start(paths: Paths, name: str, netns: str, program: str) -> shell.Daemon:
    """Start a host's daemon, whose configuration is written; raises LabError."""
    argv = [shell.program(program), "run", "--config", str(paths.config(name))]
    if paths.invitation(name).exists():
        argv += ["--invitation", str(paths.invitation(name))]
    inside = shell.inside(netns, argv)
    return shell.Daemon(inside, paths.log(name), environment.of(paths, name))


class Daemons:
    """Starts the daemons of one lab, each in its namespace, and monitors those it started.

    On failure, every method raises LabError with the tail of the daemon's log.
    """

    def __init__(self, topology: Topology, deadline: Deadline) -> None:
        """Prepare to start a lab's daemons; each wait gets the full timeout of ``deadline``."""
        self._topology = topology
        self._paths = topology.paths
        self._deadline = deadline
        self._started: dict[str, shell.Daemon] = {}

    def start_server(self, server: Server) -> None:
        """Start a server whose configuration is written, unless its supervisor runs."""
        pids = observation.server_pids(server.netns, self._paths.state(server.name))
        if pids["supervisor"] is None:
            self._end_orphans(server)
            self._spawn(server, "wgmap-server")

    def start_agent(self, agent: Agent) -> None:
        """Start an agent whose configuration is written, unless it runs."""
        if observation.agent_pid(agent.netns, self._paths.config(agent.name)) is None:
            self._spawn(agent, "wgmap-agent")

    def wait_servers(self, servers: Iterable[Server]) -> None:
        """Wait until all processes of these servers run and answer."""
        for server in servers:
            self._wait(server, partial(self._serves, server), "all its processes run and answer")

    def wait_leader(self, servers: Iterable[Server]) -> None:
        """Wait until each of these servers knows a leader, and has the cluster's data."""
        for server in servers:
            self._wait(server, partial(self._has_leader, server), "it has a leader and data")

    def invite(self, inviter: Server, name: str) -> str:
        """Return an invitation for the server ``name``, as soon as ``inviter`` has a quorum."""
        client = Client(self._paths.socket(inviter.name))

        def attempt() -> str | None:
            with suppress(UnavailableError):
                return str(client.change("POST", INVITE_PATH, {"name": name})["invitation"])
            return None

        return str(self._wait(inviter, attempt, f"it invites {name}"))

    def wait_votes(self) -> None:
        """Wait until every server sees all servers as Raft voters."""
        for server in self._topology.servers:
            self._wait(server, partial(self._all_vote, server), "all servers vote")

    def wait_mesh(self) -> None:
        """Wait until every map server reaches all other map servers."""
        for server in self._topology.servers:
            self._wait(server, partial(self._reaches_all, server), "it reaches all other servers")

    def wait_resolved(self, agents: Iterable[Agent]) -> None:
        """Wait until every server has a mapping for every EID of these agents."""
        for agent in agents:
            tenant = self._topology.tenant_of(agent)
            for server in self._topology.servers:
                for eid in agent.eids:
                    self._wait(
                        server,
                        partial(self._resolves, server, str(eid.network_address), tenant),
                        f"it resolves {eid}",
                    )

    def wait_group_resolved(self) -> None:
        """Wait until every server knows a member that holds the group's prefixes."""
        for server in self._topology.servers:
            resolves = partial(self._resolves, server, str(RESOLVERS[0]))
            self._wait(server, resolves, "a member holds the group")

    def wait_answering(self, agent: Agent) -> None:
        """Wait until an agent has started, registered or not, or says why it cannot start."""

        def has_started() -> bool:
            status = self._agent_status(agent)
            return status is not None and bool(status["servers"] or status["problems"])

        self._wait(agent, has_started, "it answers", AGENT_POLL_S)

    def wait_registered(self, agent: Agent) -> None:
        """Wait until an agent is registered."""
        self._wait(
            agent,
            lambda: (self._agent_status(agent) or {}).get("registered"),
            "it is registered",
            AGENT_POLL_S,
        )

    def give_up(self) -> None:
        """Abort the waits that other threads are in."""
        self._deadline.expire()

    def majority_runs(self) -> bool:
        """Whether enough voters run for a leader: servers, or else members of etcd."""
        if etcd := etcd_cluster(self._topology):
            running = [member.pid for member in etcd.members]
        else:
            running = [
                observation.server_pids(server.netns, self._paths.state(server.name))["replica"]
                for server in self._topology.servers
            ]
        return sum(pid is not None for pid in running) * 2 > len(running)

    def _spawn(self, host: Host, program: str) -> None:
        self._started[host.name] = start(self._paths, host.name, host.netns, program)

    def _end_orphans(self, server: Server) -> None:
        """Wait for the children of a dead supervisor to exit, or kill them: they hold its ports."""
        state = self._paths.state(server.name)
        grace = Deadline(ORPHAN_GRACE_S)

        def gone() -> bool:
            pids = observation.server_pids(server.netns, state).values()
            remaining = [pid for pid in pids if pid is not None]
            if not grace.remaining:
                for pid in remaining:
                    removal.send_signal(pid, {removal.netns_id(server.netns)}, signal.SIGKILL)
            return not remaining

        self._wait(server, gone, "its processes end after their supervisor")

    def _wait(
        self, host: Host, condition: Callable[[], Any], event: str, poll_s: float = POLL_S
    ) -> Any:
        log = self._paths.log(host.name)

        def checked() -> Any:
            interruption.check()
            self._check_alive()
            return condition()

        self._deadline.restart()
        return self._deadline.wait(
            checked, lambda: f"{host.name}: {event}\n{shell.tail(log)}", poll_s
        )

    def _check_alive(self) -> None:
        """Raise LabError if a started daemon has exited, because no wait could succeed then."""
        for name, daemon in list(self._started.items()):
            if (code := daemon.exit_code()) is not None:
                tail = shell.tail(self._paths.log(name))
                raise LabError(f"{name} ended with code {code}\n{tail}")

    def _serves(self, server: Server) -> bool:
        pids = observation.server_pids(server.netns, self._paths.state(server.name))
        return None not in pids.values() and self._get(server, "/v1/status") is not None

    def _has_leader(self, server: Server) -> bool:
        status = self._get(server, "/v1/status") or {}
        return bool(status.get("leader")) and bool(status.get("cluster_id"))

    def _all_vote(self, server: Server) -> bool:
        view = self._get(server, "/v1/servers") or {"servers": ()}
        return sum(row["member"] for row in view["servers"]) == len(self._topology.servers)

    def _reaches_all(self, server: Server) -> bool:
        status = self._get(server, "/v1/status")
        return bool(status) and all(row["state"] != "unreachable" for row in status["servers"])

    def _resolves(self, server: Server, eid: str, tenant: str = DEFAULT_TENANT) -> bool:
        return bool((self._get(server, "/v1/resolve", eid=eid, tenant=tenant) or {}).get("found"))

    def _get(self, server: Server, resource: str, **query: str) -> Any:
        with suppress(UnavailableError):
            return observation.admin_get(self._paths.socket(server.name), resource, **query)
        return None

    def _agent_status(self, agent: Agent) -> Any:
        return observation.agent_status(self._paths.socket(agent.name))
