"""The whole admin API of one server. A new resource is added here."""

import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.admin.api import openapi
from wgmap_cluster.admin.api.audit import AuditTrail
from wgmap_cluster.admin.api.backup import Backups
from wgmap_cluster.admin.api.barrier import ReadBarrier
from wgmap_cluster.admin.api.certificates import Certificates
from wgmap_cluster.admin.api.confirmations import Confirmations
from wgmap_cluster.admin.api.contacts import Contacts
from wgmap_cluster.admin.api.devices import Devices
from wgmap_cluster.admin.api.erasure import Erasure
from wgmap_cluster.admin.api.events import EventHub
from wgmap_cluster.admin.api.executor import Executor
from wgmap_cluster.admin.api.fleet import FleetSummary
from wgmap_cluster.admin.api.gateways import Gateways
from wgmap_cluster.admin.api.groups import Groups
from wgmap_cluster.admin.api.history import History
from wgmap_cluster.admin.api.imports import Imports
from wgmap_cluster.admin.api.inspection import Inspection
from wgmap_cluster.admin.api.invitations import Invitations
from wgmap_cluster.admin.api.locks import Locks
from wgmap_cluster.admin.api.mappings import Mappings
from wgmap_cluster.admin.api.owners import Owners
from wgmap_cluster.admin.api.peers import Peers
from wgmap_cluster.admin.api.policies import Policies
from wgmap_cluster.admin.api.revocations import Revocations
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.api.servers import Servers
from wgmap_cluster.admin.api.status import Status
from wgmap_cluster.admin.api.tenants import Tenants
from wgmap_cluster.admin.api.tokens import Tokens
from wgmap_cluster.admin.api.upgrades import Upgrades
from wgmap_cluster.admin.api.usage import UsageReports
from wgmap_cluster.admin.fleet import Fleet
from wgmap_cluster.admin.gateway_health import GatewayHealth, of_all_gateways
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.log.voters import OperatorsVoters
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.messages import CountersView, no_counters
from wgmap_cluster.stream.notes import ClusterTime, ServerNote, connected_notes


class AdminApi:
    """All resources, connected to the state machine and the log of one server."""

    def __init__(  # noqa: PLR0913, PLR0915  # the parts of a server
        self,
        config: ServerConfig,
        machine: Machine,
        log: OperatorsLog,
        voters: OperatorsVoters | None,
        note: Callable[[], ServerNote],
        counters: Callable[[], CountersView] = no_counters,
        *,
        lease_until: Callable[[], float] = lambda: math.inf,
    ) -> None:
        """Create all API resources on one server's state and log.

        ``note`` returns the status that this server publishes, ``counters`` its counters.
        ``lease_until`` returns until when ``machine`` is known to be current.
        ``voters`` is None on etcd.
        """
        self.name = config.server.name
        staleness_s = config.server.staleness_s
        execute = Executor(self.name, machine, log).execute
        self.machine = machine
        self.counters = Counter[str]()  # of this process; see ``metrics.ADMIN``
        self.barrier = ReadBarrier(machine, log, lease_until)
        self.time = ClusterTime(log)
        self._note = note
        self._log = log
        self._lease_until = lease_until
        self.meter = CpuMeter()
        self.fleet = Fleet(machine, self.meter.measure)
        self.fleet_summary = FleetSummary(
            machine, self.fleet, self.gateway_health, self._connected_notes
        )
        self.status = Status(
            self.name, machine, log, voters, note, counters, fleet=self.fleet_summary
        )
        confirmations = Confirmations(machine, execute, self.status.collect_notes, staleness_s)
        responders = Responders(machine, log)
        self.peers = Peers(machine, execute, self.fleet, self.time)
        self.groups = Groups(machine, self.peers, self.fleet)
        self.gateways = Gateways(machine, log, execute, self.fleet)
        owners_page = config.admin.users.page if config.admin.users else None
        self.devices = Devices(machine, self.peers, self.fleet, self.gateways, owners_page)
        self.revocations = Revocations(machine, confirmations, responders, self.time)
        self.mappings = Mappings(machine, log, staleness_s, self.fleet)
        self.tenants = Tenants(machine, log, execute, confirmations, self.fleet)
        self.erasure = Erasure(machine, execute)
        self.certificates = Certificates(machine, execute)
        self.policies = Policies(machine, log, execute, confirmations, self.meter, responders)
        self.tokens = Tokens(machine, log, execute, confirmations, self.fleet)
        self.invitations = Invitations(machine, log, execute)
        self.servers = Servers(self.name, machine, log, voters, execute, self.invitations)
        self.upgrades = Upgrades(machine, log, execute)
        self.backups = Backups(config.server, machine, log, execute)
        self.usage = UsageReports(self.name, machine, log, responders)
        self.inspection = Inspection(self.name, machine, log, responders)
        self.locks = Locks(
            machine,
            self.time,
            execute,
            confirmations=confirmations,
            inspection=self.inspection,
            peers=self.peers,
        )
        self.owners = Owners(machine, self.time, execute, self.inspection)
        self.imports = Imports(machine, execute, self.invitations)
        self.audit_trail = AuditTrail(machine)
        self.contacts = Contacts(self.name, machine, log, responders)
        self.events = EventHub(machine, log, self.barrier, self.is_current)
        self.history = History(counters, self.time)

    async def is_current(self) -> bool:
        """Return whether a quorum confirms this server's state. Raises UnavailableError."""
        # The note alone would stay true for as long as the replica hangs.
        if self._note().authoritative and now() < self._lease_until():
            return True
        return await self.barrier.wait()

    def gateway_health(self) -> dict[str, GatewayHealth]:
        """Return each shared gateway's health; nothing without a quorum, as it may be stale."""
        with suppress(UnavailableError):  # The replica is starting.
            if now() < self._lease_until() and self._note().authoritative:
                return of_all_gateways(
                    self.machine.state, self.time.unix_time(), self.fleet.maybe_unserved
                )
        return {}

    def _connected_notes(self) -> list[ServerNote]:
        """Return the notes of this server and of the connected ones; none while it starts."""
        with suppress(UnavailableError):
            return [self._note(), *connected_notes(self._log.status()).values()]
        return []

    def routes(self) -> list[Route]:
        """Return the routes of all resources, and that of the OpenAPI document."""
        return openapi.with_document(
            [
                *self.status.routes(),
                *self.fleet_summary.routes(),
                *self.events.with_positions(self.peers.routes()),
                *self.events.with_positions(self.groups.routes()),
                *self.devices.routes(),
                *self.locks.routes(),
                *self.owners.routes(),
                *self.gateways.routes(),
                *self.revocations.routes(),
                *self.events.with_positions(self.mappings.routes()),
                *self.events.with_positions(self.tenants.routes()),
                *self.erasure.routes(),
                *self.certificates.routes(),
                *self.policies.routes(),
                *self.events.with_positions(self.invitations.routes()),
                *self.tokens.routes(),
                *self.servers.routes(),
                *self.upgrades.routes(),
                *self.backups.routes(),
                *self.usage.routes(),
                *self.inspection.routes(),
                *self.imports.routes(),
                *self.audit_trail.routes(),
                *self.contacts.routes(),
                *self.events.routes(),
                *self.history.routes(),
            ]
        )
