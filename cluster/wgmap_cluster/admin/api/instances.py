"""Instances, which are the tenants of a cluster: add, list, change and delete them."""

import re
from collections.abc import Iterator
from operator import itemgetter
from typing import Annotated, TypeAlias

from pydantic import AfterValidator, Field, StrictBool, StringConstraints
from typing_extensions import TypedDict

from wgmap.config import Section, explained
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import (
    INSTANCE_NAME_PATTERN,
    InstanceRef,
    Prefixes,
    format_prefixes,
    pack_prefixes,
)
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import ONLINE, Fleet
from wgmap_cluster.state.commands import DeleteInstance, Origin, SetInstance
from wgmap_cluster.state.instances import etag
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.quota import byte_limit, peer_limit
from wgmap_cluster.state.registration import instance_limit
from wgmap_cluster.state.rows import Instance, Role

_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"


def _check_name(name: str) -> str:
    if name.isdigit() or not re.fullmatch(INSTANCE_NAME_PATTERN, name):
        raise ValueError(
            f"{name!r:.80} is not 1 to 63 small letters, digits, '_', '.' or '-' that begin with a"
            " letter or digit; nor may it be a number"
        )
    return name


Name: TypeAlias = Annotated[
    str,
    AfterValidator(_check_name),
    Field(strict=True, json_schema_extra={"pattern": f"^{INSTANCE_NAME_PATTERN}$"}),
]
Count: TypeAlias = Annotated[int, Field(strict=True, ge=0, lt=1 << 32)]
Bytes: TypeAlias = Annotated[int, Field(strict=True, ge=0, lt=1 << 53)]
Domain: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, max_length=180, pattern=rf"^({_LABEL}(\.{_LABEL})*)?$"),
    explained("must be a DNS name in lower case, of up to 180 characters"),
]


class InstanceChange(Section):
    """Changes to an instance. Absent fields keep their values; empty or 0 selects the default.

    The defaults are the cluster's overlay, the overlay's first prefix of each family as the pool,
    2,000 peers at most, 100 KB for each allowed peer but at least 200 MB (neither limit in
    instance 0), and the domain "wgmap".
    """

    name: Name | None = None
    overlay: Prefixes | None = None
    pool: Prefixes | None = None  # the ranges from which hosts that join get addresses, in order
    max_peers: Count | None = None
    max_bytes: Bytes | None = None  # of each server's memory
    max_mappings: Count | None = None
    early_packets: StrictBool | None = None
    domain: Domain | None = None  # of the names of its peers

    def command(self, number: int | None, origin: Origin, etag: int | None = None) -> SetInstance:
        """Return the command that makes these changes. A number of None adds an instance."""
        return SetInstance(
            number,
            origin,
            name=self.name,
            overlay=None if self.overlay is None else pack_prefixes(self.overlay),
            pool=None if self.pool is None else pack_prefixes(self.pool),
            max_peers=self.max_peers,
            max_bytes=self.max_bytes,
            max_mappings=self.max_mappings,
            early_packets=self.early_packets,
            domain=self.domain,
            if_match=etag,
        )


class NewInstance(InstanceChange):
    """An instance to add. The cluster chooses its number."""

    name: Name


class InstanceView(TypedDict):
    """An instance in ``wgmap instance list``."""

    instance: int
    name: str | None  # null if it was made by its number
    overlay: list[str]
    own_overlay: bool  # false if it uses the cluster's overlay
    peers: int
    online: int
    max_peers: int | None  # null if there is no limit
    bytes: int  # of each server's memory that its rows can take
    max_bytes: int | None  # null if there is no limit
    mappings: int
    max_mappings: int
    early_packets: bool
    domain: str | None
    pool: list[str]  # the addresses for hosts that join; if empty, the overlay
    pool_size: int  # the number of hosts that fit
    pool_free: int
    etag: int  # a hash of its settings


class AddedInstanceView(InstanceView):
    """The result of ``wgmap instance add``."""

    changed: bool  # false if it existed already, with these settings


class Instances:
    """The handlers of /v1/instances."""

    def __init__(self, machine: Machine, execute: Execute, fleet: Fleet) -> None:
        self._machine = machine
        self._execute = execute
        self._fleet = fleet

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        path = "/v1/instances/{instance}"
        return [
            Route("GET", "/v1/instances", self.list_instances, Role.READ, list[InstanceView]),
            Route("POST", "/v1/instances", self.add_instance, Role.ADMIN, creates=True),
            Route("GET", path, self.show_instance, Role.READ, etag=itemgetter("etag")),
            Route("PATCH", path, self.set_instance, Role.ADMIN, etag=itemgetter("etag")),
            Route("DELETE", path, self.delete_instance, Role.ADMIN),
        ]

    async def list_instances(self, caller: Caller = ROOT) -> Iterator[InstanceView]:
        """List the instances."""
        await self._fleet.settle(caller.instance)
        rows = self._machine.state.all_instances()
        return (self._view(row) for row in rows if caller.sees(row.number))

    async def show_instance(self, instance: InstanceRef, caller: Caller = ROOT) -> InstanceView:
        """Show an instance. The ETag is a hash of its settings."""
        await self._fleet.settle(caller.select_instance(self._machine.state, instance))
        state = self._machine.state
        row = state.instance(caller.find_instance(state, instance))
        assert row is not None, "it was found"
        return self._view(row)

    async def add_instance(self, body: NewInstance, origin: Origin) -> AddedInstanceView:
        """Add an instance: 201, or 200 if it already exists with these settings."""
        done = await self._execute(body.command(None, origin))
        return {**await self.show_instance(body.name), "changed": done.count > 0}

    async def set_instance(
        self,
        instance: InstanceRef,
        body: InstanceChange,
        origin: Origin,
        revision: int | None = None,
    ) -> InstanceView:
        """Change the settings of an instance. A missing one is made if its number is given."""
        if isinstance(instance, str):
            instance = ROOT.find_instance(self._machine.state, instance)
        await self._execute(body.command(instance, origin, revision))
        return await self.show_instance(instance)

    async def delete_instance(self, instance: InstanceRef, origin: Origin) -> InstanceView:
        """Delete an instance with its invitations and tokens; 409 while it has peers."""
        view = await self.show_instance(instance)
        await self._execute(DeleteInstance(view["instance"], origin))
        return view

    def _view(self, row: Instance) -> InstanceView:
        state = self._machine.state
        number = row.number
        usage = self._fleet.pool_usage(number)
        return {
            "instance": number,
            "name": row.name or None,
            "overlay": format_prefixes(state.overlay(number)),
            "own_overlay": bool(row.overlay),
            "peers": state.peer_counts[number],
            "online": self._fleet.count(ONLINE, number),
            "max_peers": peer_limit(row),
            "bytes": state.footprint(number).size,
            "max_bytes": byte_limit(row),
            "mappings": state.mapping_counts[number],
            "max_mappings": instance_limit(state, number),
            "early_packets": row.early_packets,
            "domain": row.domain or None,
            "pool": format_prefixes(row.pool),
            "pool_size": usage.capacity,
            "pool_free": usage.free,
            "etag": etag(row),
        }
