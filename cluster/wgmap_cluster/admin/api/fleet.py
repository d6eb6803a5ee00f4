"""Peer counts and warnings, for the first page of the web UI and for ``wgmap status``."""

from collections.abc import Callable, Iterator
from itertools import islice
from operator import attrgetter, itemgetter

from typing_extensions import TypedDict

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import (
    DEVICES,
    GROUPS,
    HOSTS,
    HOSTS_OFFLINE,
    HOSTS_ONLINE,
    UNHELD,
    WITHOUT_DEADLINES,
    Fleet,
    group_facet,
)
from wgmap_cluster.admin.gateway_health import GatewayHealth
from wgmap_cluster.admin.health import unheld_problem
from wgmap_cluster.admin.rankings import Trouble
from wgmap_cluster.admin.unconfirmed import unconfirmed_problems
from wgmap_cluster.log.interface import Problem
from wgmap_cluster.runtime.rate_limit import round_robin
from wgmap_cluster.state.audit import clones
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import DEFAULT_TENANT_ROW, Role
from wgmap_cluster.stream.notes import ServerNote

MAX_WARNINGS = 20  # of each kind
MAX_OLD_GATEWAYS = 2000  # that one status examines
_OMISSIONS: dict[Trouble, tuple[str, str]] = {  # the trouble in words, and where to see all
    "group_unheld": ("a group without a holder", "wgmap group list"),
    "pool_low": ("a pool that is almost empty", "wgmap tenant list --order pool_free"),
    "peers_unsigned": ("unsigned peers", "unsigned_peers in wgmap tenant list --json"),
}


class WarningView(TypedDict):
    """A warning: a condition that needs an operator soon, although the cluster is healthy."""

    tenant: str
    what: str
    fix: str


class StatusCountsView(TypedDict):
    """The numbers of hosts, devices and groups by ``status``, without shared gateways' peers."""

    online: int
    offline: int
    never_connected: int
    suspended: int
    revoked: int


def status_counts(fleet: Fleet, tenant: TenantId | None) -> StatusCountsView:
    """Count the peers of one tenant, or with None of all tenants, by their status."""
    return {
        "online": fleet.count_unmanaged("online", tenant),
        "offline": fleet.count_unmanaged("offline", tenant),
        "never_connected": fleet.count_unmanaged("never_connected", tenant),
        "suspended": fleet.count_unmanaged("suspended", tenant),
        "revoked": fleet.count_unmanaged("revoked", tenant),
    }


class FleetView(TypedDict):
    """Peer counts and warnings. ``peers`` counts the online, offline and never joined hosts."""

    peers: int
    online: int
    offline: int
    never_joined: int
    devices: int  # that are not revoked
    groups: int  # likewise
    suspended: int
    revoked: int
    by_status: StatusCountsView
    warnings: list[WarningView]  # the most urgent first


class FleetSummary:
    """The handler of /v1/fleet."""

    def __init__(
        self,
        machine: Machine,
        fleet: Fleet,
        gateways: Callable[[], dict[str, GatewayHealth]] = dict,
        notes: Callable[[], list[ServerNote]] = list,
    ) -> None:
        self._machine = machine
        self._fleet = fleet
        self._gateways = gateways
        self._notes = notes

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/fleet", self.show_fleet, Role.READ)]

    async def show_fleet(self, tenant: TenantRef | None = None, caller: Caller = ROOT) -> FleetView:
        """Count the peers of all tenants or of one, and warn of groups and pools that fail."""
        await self._fleet.settle(caller.select_tenant(self._machine.state, tenant))
        return self.summarize(caller.select_tenant(self._machine.state, tenant))

    def outages(self) -> list[Problem]:
        """Describe the shared gateways without an active machine, and groups without a holder.

        Groups outside the default tenant, and groups without members, cause only warnings.
        """
        gateways = filter(None, (health.outage() for health in self._gateways().values()))
        self._fleet.step(DEFAULT_TENANT)
        groups = self._fleet.first(UNHELD, DEFAULT_TENANT, MAX_WARNINGS)
        used = (group for group in groups if self._fleet.count(group_facet(group.number)))
        return [*gateways, *(unheld_problem(self._machine.state, group) for group in used)]

    def summarize(self, tenant: TenantId | None = None) -> FleetView:
        """Return peer counts and warnings, without waiting for the peer index to catch up.

        Just after a start they may therefore be incomplete.
        """
        fleet = self._fleet
        fleet.step(tenant)
        warnings = list(self._unconfirmed_warnings(tenant))
        warnings += self._gateway_warnings() if tenant is None else self._outage_of(tenant)
        worst = fleet.tenants.worst("group_unheld", MAX_WARNINGS)
        tenants = sorted(worst) if tenant is None else [tenant]
        unheld = (group for each in tenants for group in fleet.first(UNHELD, each, MAX_WARNINGS))
        for group in round_robin(unheld, attrgetter("tenant"))[:MAX_WARNINGS]:
            what, fix = unheld_problem(self._machine.state, group)
            warnings.append(
                {"tenant": self._machine.state.tenant_label(group.tenant), "what": what, "fix": fix}
            )
        warnings += self._clone_warnings(tenant)
        for usage in fleet.low_pools(tenant, MAX_WARNINGS):
            label = self._machine.state.tenant_label(usage.tenant)
            level = f"has {usage.free} of {usage.capacity} addresses left"
            what = f"the pool of tenant {label} {level if usage.free else 'is empty'}"
            fix = f"add a range: wgmap tenant set {label} --pool PRESENT --pool NEW"
            warnings.append({"tenant": label, "what": what, "fix": fix})
        warnings += self._unsigned_warnings(tenant)
        warnings += islice(self._deadline_warnings(tenant), MAX_WARNINGS)
        if tenant is None:
            warnings += self._omission_warnings()
            warnings += self._deletion_warnings()
        hosts = fleet.count(HOSTS, tenant)
        online = fleet.count(HOSTS_ONLINE, tenant)
        offline = fleet.count(HOSTS_OFFLINE, tenant)
        return {
            "peers": hosts,
            "online": online,
            "offline": offline,
            "never_joined": hosts - online - offline,
            "devices": fleet.count(DEVICES, tenant),
            "groups": fleet.count(GROUPS, tenant),
            "suspended": fleet.count("suspended", tenant),
            "revoked": fleet.count("revoked", tenant),
            "by_status": status_counts(fleet, tenant),
            "warnings": warnings,
        }

    def _unconfirmed_warnings(self, tenant: TenantId | None) -> Iterator[WarningView]:
        """Warn of reachable hosts that have not confirmed a revocation.

        Any host can withhold its confirmation, so the cluster's health ignores them.
        """
        state = self._machine.state
        for number, (what, fix) in unconfirmed_problems(state, self._notes()):
            if tenant in (None, number):
                yield {"tenant": state.tenant_label(number), "what": what, "fix": fix}

    def _unsigned_warnings(self, tenant: TenantId | None) -> Iterator[WarningView]:
        """Warn of the tenants whose changeover to signing is incomplete."""
        state = self._machine.state
        worst = self._fleet.tenants.worst("peers_unsigned", MAX_WARNINGS)
        for number in worst if tenant is None else [tenant]:
            if count := state.unsigned_count(number):
                label = state.tenant_label(number)
                what = f"the signed hosts of tenant {label} reject {count} of its peers as unsigned"
                fix = (
                    "invite those again with --replace (docs/reference/signing.md), or delete them"
                )
                yield {"tenant": label, "what": what, "fix": fix}

    def _deadline_warnings(self, tenant: TenantId | None) -> Iterator[WarningView]:
        """Warn of the gateways that get no device with a deadline, as they would not keep it."""
        state = self._machine.state
        for member in self._fleet.first(WITHOUT_DEADLINES, tenant, MAX_OLD_GATEWAYS):
            if state.groups.deadline_counts[member.spec.group]:
                label = state.tenant_label(member.tenant)
                what = (
                    f"devices with an owner or an end date cannot connect to {member.name} of"
                    f" tenant {label}, because its release keeps no deadlines"
                )
                yield {"tenant": label, "what": what, "fix": "upgrade wgmap on that gateway"}

    def _deletion_warnings(self) -> Iterator[WarningView]:
        """Warn of the tenants whose deletion is under way, or was interrupted."""
        for entry in islice(self._fleet.tenants.in_order("name", "deleting", None), MAX_WARNINGS):
            name = entry.row.name
            fix = f"unless that is still running, repeat wgmap tenant delete {name} --with-peers"
            yield {"tenant": name, "what": f"tenant {name} is partly deleted", "fix": fix}

    def _omission_warnings(self) -> Iterator[WarningView]:
        """Say how many more tenants have a trouble than the warnings name."""
        for trouble, (description, command) in _OMISSIONS.items():
            more = self._fleet.tenants.count_with(trouble) - MAX_WARNINGS
            if more > 0:
                subject = "1 more tenant has" if more == 1 else f"{more:,} more tenants have"
                what = f"{subject} {description}"
                yield {"tenant": DEFAULT_TENANT_ROW.name, "what": what, "fix": f"see {command}"}

    def _gateway_warnings(self) -> Iterator[WarningView]:
        for health in self._gateways().values():
            for what, fix in filter(None, (health.outage(), *health.seat_problems())):
                yield {"tenant": DEFAULT_TENANT_ROW.name, "what": what, "fix": fix}
            for tenant, (what, fix) in health.tenant_problems():
                yield {"tenant": tenant, "what": what, "fix": fix}

    def _outage_of(self, number: TenantId) -> Iterator[WarningView]:
        """Warn a tenant that its shared gateway is not serving it. Only operators see why."""
        tenant = self._machine.state.tenant(number)
        if tenant is None or tenant.placement is None:
            return
        gateway = tenant.placement.gateway
        health = self._gateways().get(gateway)
        if health is not None and not health.serves(tenant, tenant.placement):
            what = f"gateway {gateway} does not serve tenant {tenant.name}"
            fix = f"the cluster's operator finds the reason with wgmap gateway show {gateway}"
            yield {"tenant": tenant.name, "what": what, "fix": fix}

    def _clone_warnings(self, tenant: TenantId | None) -> list[WarningView]:
        """Return a warning for each cloned host, whose identity is in use on several machines.

        Any host can fake a clone, so the cluster's health ignores them.
        """
        state = self._machine.state
        warnings: list[WarningView] = []
        details = clones(state, tenant=tenant)
        for number, name in round_robin(sorted(details), itemgetter(0))[:MAX_WARNINGS]:
            peer = name if number == DEFAULT_TENANT else f"{name} of {state.tenant_label(number)}"
            what = f"{peer} is cloned; {details[number, name]}"
            fix = f"run wgmap-agent join --new on the copy of {peer}"
            warnings.append({"tenant": state.tenant_label(number), "what": what, "fix": fix})
        return warnings
