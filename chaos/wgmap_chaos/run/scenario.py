"""A scenario: the lab, workloads, faults and minimum check counts of a run, as a TOML file.

The built-in scenarios are in ``scenarios/``. An unknown key is an error that names it.
"""

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import BeforeValidator, Field, ValidationError, field_validator, model_validator

from wgmap import config
from wgmap.config import Section
from wgmap.errors import ConfigError
from wgmap_chaos.checkers.all import NAMES
from wgmap_chaos.lab.topology import Engine, GroupOptions, NatGroup
from wgmap_chaos.run import fleet
from wgmap_chaos.workloads.attacks import MAX_PREFIXES
from wgmap_cluster.config import MAX_RESPONDERS

BUILT_IN = Path(__file__).with_name("scenarios")
MAX_CLIENTS = fleet.MAX_HOSTS
SIZES = {"hosts": "clients", "tenants": "tenants"}  # option -> key of [load]

Seconds = Annotated[float, Field(ge=0, le=3600)]
Rate = Annotated[float, Field(ge=0, le=10_000)]
Share = Annotated[float, Field(ge=0, le=1)]
NatField = Annotated[
    NatGroup, BeforeValidator(lambda nat: NatGroup.parse(nat) if isinstance(nat, str) else nat)
]
GroupField = Annotated[
    GroupOptions,
    BeforeValidator(lambda group: GroupOptions.parse(group) if isinstance(group, str) else group),
]


class RunSection(Section):
    """The ``[run]`` table of a scenario: the seed, the duration and the size of the lab."""

    seed: int = 1
    engine: Annotated[Engine, Field(strict=False)] = Engine.EMBEDDED
    minutes: Annotated[float, Field(ge=0, le=24 * 60)] = 0.0  # of further rounds
    servers: Annotated[int, Field(ge=1, le=9)] = 3
    responders: Annotated[int, Field(ge=1, le=MAX_RESPONDERS)] = 1  # of each server
    agents: Annotated[int, Field(ge=0, le=40)] = 3
    signed_agents: Literal[0, 2] = 0  # further agents, in a signed tenant of their own
    nat: tuple[NatField, ...] = ()  # as in ``lab up --nat``: "a2,a3=keep"
    group: GroupField | None = None  # as in ``lab up --group``: "access=a2,a3"; it gets devices
    shared_gateway: bool = False  # with three tenants that use its exit, and a host without UDP
    # The clients stand for an ISP's hosts: ``fleet.py`` chooses their number and rates, each round
    # waits until all are subscribed, and the report shows the servers' load.
    fleet: bool = False
    upgrade_from: str = ""  # the commit of the other release; default: this one with other rules

    @field_validator("agents")
    @classmethod
    def _check_agents(cls, agents: int) -> int:
        if agents == 1:
            raise ValueError("flows need at least 2 agents; use 0 for servers only")
        return agents

    @field_validator("group")
    @classmethod
    def _check_group(cls, group: GroupOptions | None) -> GroupOptions | None:
        if group and (len(group.members) < 2 or "a1" in group.members):
            raise ValueError("it needs two members; a1 cannot be one, since devices talk to it")
        return group


class LoadSection(Section):
    """The workloads. Rates are per second, summed over all clients; 0 turns a workload off.

    The calls of clients and all attacks slow down while the CPU is saturated (``Pace``).
    ``moves_per_day`` and ``contacts_per_hour`` differ: they are rates of each client, as in the
    sizing, come on top of the others, and never slow down.
    """

    clients: Annotated[int, Field(ge=2, le=MAX_CLIENTS)] = 60
    # The clients that send ``lookups`` and ``refreshes``; each tenant has at least one.
    askers: Annotated[int, Field(ge=1, le=MAX_CLIENTS)] = 3
    tenants: Annotated[int, Field(ge=0, le=MAX_CLIENTS // 2)] = 0  # besides the default
    # Each client holds so many peers from the start, or all of its tenant if that has fewer.
    peers: Annotated[int, Field(ge=0, le=1000, multiple_of=2)] = 0
    moves_per_day: Rate = 0.0
    contacts_per_hour: Rate = 0.0  # each with one of those peers, or else with any of the tenant
    registers: Rate = 6.0
    lookups: Rate = 30.0
    refreshes: Rate = 8.0
    checks: Rate = 1.0  # of a client that has missed the change of a mapping
    operators: Rate = 0.5
    writes: Rate = 1.0  # enrolments and revocations that are never retried
    digests: Rate = 0.5  # comparisons of the servers' states
    flow: Annotated[float, Field(ge=1, le=1000)] = 10.0  # packets of each flow
    contacts: Rate = 0.5
    names: Rate = 0.0  # queries on the agents' hosts
    events: Rate = 0.0  # reads of the cluster's feed
    renewals: Rate = 0.03  # of the signed agents' certificates
    hostile: Rate = 5.0  # datagrams of a hostile peer; a flood counts as one
    churn_prefixes: Annotated[int, Field(ge=2, le=MAX_PREFIXES)] = MAX_PREFIXES  # of that peer
    hostile_tenant: Rate = 0.0  # volleys of its token; its hosts send twice as many
    access: Rate = 5.0  # probes of the port that policies open and close; 0 means no policy at all
    probes: Annotated[float, Field(ge=0, le=100)] = 5.0  # calls of each kind that measure gaps

    @model_validator(mode="after")
    def _check_tenants(self) -> Self:
        if self.clients <= self.tenants:
            raise ValueError("each tenant needs a client: raise clients above tenants")
        return self


class FaultsSection(Section):
    """The ``[faults]`` table of a scenario: which faults are injected, and for how long."""

    # One round each; default: all. "kill the leader + both ends move" injects two, in this order.
    kinds: tuple[str, ...] = ()
    # One of these may come before a round's single fault, whose injection it must not prevent.
    partners: tuple[str, ...] = ()
    together: Share = 0.25  # the probability of that
    hold_s: tuple[Seconds, Seconds] = (1.0, 8.0)  # the range of a hold's least duration
    calm_s: Seconds = 0.0  # before each round

    @model_validator(mode="after")
    def _check_range(self) -> Self:
        minimum, maximum = self.hold_s
        if minimum > maximum:
            raise ValueError(f"hold_s: {minimum} is more than {maximum}")
        return self


class Scenario(Section):
    """A scenario file. All checkers always run; ``minimums`` has the cases that each must see."""

    run: RunSection = RunSection()
    load: LoadSection = LoadSection()
    faults: FaultsSection = FaultsSection()
    minimums: dict[str, Annotated[int, Field(ge=1)]] = Field(default={})

    @field_validator("minimums")
    @classmethod
    def _check_names(cls, minimums: dict[str, int]) -> dict[str, int]:
        for name in minimums:
            if name not in NAMES:
                raise ValueError(f"no checker named {name!r}; choose from {', '.join(NAMES)}")
        return minimums


def load(name: str, **overrides: float | str) -> Scenario:
    """Load a built-in scenario by name, or else the file at that path; raises ConfigError.

    ``overrides`` are the options of ``wgmap-chaos run``: keys of ``[run]``, and those in ``SIZES``.
    """
    built_in = {path.stem: path for path in BUILT_IN.glob("*.toml")}
    written = config.load(built_in.get(name, Path(name)), Scenario)
    settings = written.model_dump()
    settings["load"] = written.load.model_dump(exclude_unset=True)
    for option, value in overrides.items():
        settings["load" if option in SIZES else "run"][SIZES.get(option, option)] = value
    if written.run.upgrade_from:  # Its servers may answer no checks, for which each round waits.
        settings["load"].setdefault("checks", 0.0)
    if written.run.fleet:
        settings["load"] = fleet.complete(settings["load"])
    try:
        return Scenario.model_validate(settings)
    except ValidationError as error:
        problem = error.errors()[0]
        key = str(problem["loc"][-1])
        option = "hosts" if key in ("load", "clients") else key
        raise ConfigError(f"--{option}: {problem['msg']}") from error
