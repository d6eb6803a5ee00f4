"""Instances, which are the virtual networks of a cluster: list them and change their settings."""

from collections.abc import Iterator
from operator import itemgetter
from typing import Annotated

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.config import Section
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import InstanceNumber, Prefixes, format_prefixes, pack_prefixes
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.state.commands import Origin, SetInstance
from wgmap_cluster.state.instances import tag
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.registration import instance_limit
from wgmap_cluster.state.rows import Instance


class InstanceChange(Section):
    """Changes to a virtual network. Absent fields keep their values.

    An empty overlay means the cluster's overlay, an empty pool means the whole overlay, and
    max_mappings 0 means the default limit.
    """

    overlay: Prefixes | None = None
    max_mappings: Annotated[int | None, Field(strict=True, ge=0, lt=1 << 32)] = None
    early_packets: Annotated[bool | None, Field(strict=True)] = None
    pool: Prefixes | None = None  # the addresses for hosts that join


class InstanceView(TypedDict):
    """A virtual network in ``wgmap instance list``."""

    instance: int
    overlay: list[str]
    own_overlay: bool  # false if it uses the cluster's overlay
    peers: int
    mappings: int
    max_mappings: int
    early_packets: bool
    pool: list[str]  # the addresses for hosts that join; if empty, the overlay
    etag: int  # a hash of its settings


class Instances:
    """The handlers of /v1/instances."""

    def __init__(self, machine: Machine, execute: Execute) -> None:
        self._machine = machine
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        path = "/v1/instances/{instance}"
        return [
            Route("GET", "/v1/instances", self.list_instances, Role.READ, list[InstanceView]),
            Route("GET", path, self.show_instance, Role.READ, etag=itemgetter("etag")),
            Route("PATCH", path, self.set_instance, Role.ADMIN, etag=itemgetter("etag")),
        ]

    def list_instances(self) -> Iterator[InstanceView]:
        """List the virtual networks that have peers or settings of their own."""
        state = self._machine.state
        with_peers = (number for number, peers in state.members.items() if peers > 0)
        return map(self.show_instance, sorted({0, *with_peers, *state.instances}))

    def show_instance(self, instance: InstanceNumber) -> InstanceView:
        """Show a virtual network. The ETag is a hash of its settings."""
        state = self._machine.state
        row = state.instances.get(instance, Instance(instance))
        return {
            "instance": instance,
            "overlay": format_prefixes(state.overlay(instance)),
            "own_overlay": bool(row.overlay),
            "peers": state.members[instance],
            "mappings": state.sizes[instance],
            "max_mappings": instance_limit(state, instance),
            "early_packets": row.early_packets,
            "pool": format_prefixes(row.pool),
            "etag": tag(row),
        }

    async def set_instance(
        self,
        instance: InstanceNumber,
        body: InstanceChange,
        origin: Origin,
        revision: int | None = None,
    ) -> InstanceView:
        """Change the settings of a virtual network. Absent fields keep their values."""
        command = SetInstance(
            instance,
            origin,
            overlay=None if body.overlay is None else pack_prefixes(body.overlay),
            max_mappings=body.max_mappings,
            early_packets=body.early_packets,
            if_match=revision,
            pool=None if body.pool is None else pack_prefixes(body.pool),
        )
        await self._execute(command)
        return self.show_instance(instance)
