"""Replaces the certificates of many peers at once, for ``wgmap trust renew``."""

from typing import Annotated

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.config import NameField, Section
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import Certificate, Number, TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.commands import MAX_RENEWED, Origin, RenewCertificates, Renewed
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role


class NewCertificate(Section):
    """A peer's next certificate, for the values that the peer has at ``revision``."""

    name: NameField
    revision: Number
    certificate: Certificate


class NewCertificates(Section):
    """The next certificates of some peers of one tenant."""

    tenant: TenantRef | None = None
    peers: Annotated[tuple[NewCertificate, ...], Field(min_length=1, max_length=MAX_RENEWED)]


class RenewedView(TypedDict):
    """The result of one batch of ``wgmap trust renew``."""

    skipped: list[str]  # the peers that are gone, unsigned, or at another revision


class Certificates:
    """The handler of /v1/certificates."""

    def __init__(self, machine: Machine, execute: Execute) -> None:
        self._machine = machine
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("POST", "/v1/certificates", self.renew_certificates, Role.OPERATE)]

    async def renew_certificates(
        self, body: NewCertificates, origin: Origin, caller: Caller = ROOT
    ) -> RenewedView:
        """Replace the certificates of signed peers, with one entry in the audit trail."""
        state = self._machine.state
        tenant = caller.find_tenant(state, body.tenant)
        found = [(each, state.peer(each.name, tenant)) for each in body.peers]
        renewed = (
            Renewed(peer.number, each.revision, each.certificate) for each, peer in found if peer
        )
        await self._execute(RenewCertificates(tenant, tuple(renewed), origin))
        after = ((each, self._machine.state.peer(each.name, tenant)) for each in body.peers)
        return {
            "skipped": [
                each.name
                for each, peer in after
                if peer is None or peer.spec.certificate != each.certificate
            ]
        }
