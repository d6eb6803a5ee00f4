"""The fleet in figures, for the first page of the web UI and for ``wgmap status``."""

from operator import attrgetter, itemgetter

from typing_extensions import TypedDict

from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import InstanceRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import DEVICES, OFFLINE, ONLINE, UNHELD, Fleet, group_facet
from wgmap_cluster.admin.health import unheld_problem
from wgmap_cluster.log.interface import Problem
from wgmap_cluster.rate_limit import in_turns
from wgmap_cluster.state.audit import clones
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role

MAX_WARNINGS = 20


class WarningView(TypedDict):
    """Something that needs an operator soon, although the cluster is healthy."""

    instance: int
    what: str
    fix: str


class FleetView(TypedDict):
    """The numbers of peers. ``peers`` counts hosts: it is ``online`` plus ``offline``."""

    peers: int
    online: int
    offline: int
    devices: int  # that are not revoked
    suspended: int
    revoked: int
    warnings: list[WarningView]  # the most urgent first


class FleetSummary:
    """The handler of /v1/fleet."""

    def __init__(self, machine: Machine, fleet: Fleet) -> None:
        self._machine = machine
        self._fleet = fleet

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/fleet", self.show_fleet, Role.READ)]

    async def show_fleet(
        self, instance: InstanceRef | None = None, caller: Caller = ROOT
    ) -> FleetView:
        """Count the peers of all instances or of one, and warn of groups and pools that fail."""
        await self._fleet.settle(caller.select_instance(self._machine.state, instance))
        return self.summarize(caller.select_instance(self._machine.state, instance))

    def group_problems(self) -> list[Problem]:
        """Describe the groups that nobody holds. Tenants' and empty ones are only warnings."""
        self._fleet.step(0)
        groups = self._fleet.first(UNHELD, 0, MAX_WARNINGS)
        used = (group for group in groups if self._fleet.count(group_facet(group.number)))
        return [unheld_problem(self._machine.state, group) for group in used]

    def summarize(self, instance: int | None = None) -> FleetView:
        """Return the figures without waiting. Just after a start they may be incomplete."""
        fleet = self._fleet
        fleet.step(instance)
        warnings: list[WarningView] = []
        instances = fleet.instances_with(UNHELD)[:MAX_WARNINGS] if instance is None else [instance]
        unheld = (group for each in instances for group in fleet.first(UNHELD, each, MAX_WARNINGS))
        for group in in_turns(unheld, attrgetter("instance"))[:MAX_WARNINGS]:
            what, fix = unheld_problem(self._machine.state, group)
            warnings.append({"instance": group.instance, "what": what, "fix": fix})
        warnings += in_turns(self._clone_warnings(instance), itemgetter("instance"))[:MAX_WARNINGS]
        for usage in fleet.low_pools(instance)[:MAX_WARNINGS]:
            label = self._machine.state.instance_label(usage.instance)
            level = f"has {usage.free} of {usage.capacity} addresses left"
            what = f"the pool of instance {label} {level if usage.free else 'is empty'}"
            fix = f"add a range: wgmap instance set {label} --pool PRESENT --pool NEW"
            warnings.append({"instance": usage.instance, "what": what, "fix": fix})
        online = fleet.count(ONLINE, instance)
        offline = fleet.count(OFFLINE, instance)
        return {
            "peers": online + offline,
            "online": online,
            "offline": offline,
            "devices": fleet.count(DEVICES, instance),
            "suspended": fleet.count("suspended", instance),
            "revoked": fleet.count("revoked", instance),
            "warnings": warnings,
        }

    def _clone_warnings(self, instance: int | None) -> list[WarningView]:
        """Describe cloned hosts. They are no problem of the cluster: any host can claim that."""
        state = self._machine.state
        warnings: list[WarningView] = []
        for (number, name), detail in sorted(clones(state, instance=instance).items()):
            peer = f"{name} of {state.instance_label(number)}" if number else name
            what = f"{peer} is cloned; {detail}"
            fix = f"run wgmap-agent join --new on the copy of {peer}"
            warnings.append({"instance": number, "what": what, "fix": fix})
        return warnings
