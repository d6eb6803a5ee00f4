"""The help desk's routes that lock and unlock a device. ``owners`` has those of its owner."""

from wgmap.config import AddressField, NameField, Section
from wgmap.errors import ConflictError
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.confirmations import Confirmations, ConfirmedView
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import TenantRef, UnlockPeriod
from wgmap_cluster.admin.api.inspection import Inspection, source_of
from wgmap_cluster.admin.api.peers import Peers, PeerView
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.commands import Origin, SetUnlock
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Peer, Role, Unlock
from wgmap_cluster.state.state import State
from wgmap_cluster.state.tenants import require_tenant
from wgmap_cluster.state.unlocks import unlock_period_s
from wgmap_cluster.stream.notes import ClusterTime


class UnlockTerms(Section):
    """The terms of an unlock by the help desk."""

    for_s: UnlockPeriod | None = None  # by default the tenant's ``unlock_s``
    address: AddressField | None = None  # by default the one from which the device is connected


def require_usable(state: State, device: Peer, unix_time: float) -> None:
    """Raise ConflictError if a device would not work although it is unlocked."""
    if device.spec.has_ended(unix_time):
        raise ConflictError(f"the end date of {device.name} has come")
    if not state.is_active(device):
        raise ConflictError(f"{device.name} is {'revoked' if device.revoked else 'suspended'}")


class Locks:
    """The handlers of /v1/devices/{name}/lock and /unlock."""

    def __init__(
        self,
        machine: Machine,
        time: ClusterTime,
        execute: Execute,
        *,
        confirmations: Confirmations,
        inspection: Inspection,
        peers: Peers,
    ) -> None:
        self._machine = machine
        self._time = time
        self._execute = execute
        self._confirmations = confirmations
        self._inspection = inspection
        self._peers = peers

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("POST", "/v1/devices/{name}/lock", self.lock_device, Role.OPERATE),
            Route("POST", "/v1/devices/{name}/unlock", self.unlock_device, Role.OPERATE),
        ]

    async def lock_device(
        self,
        name: NameField,
        origin: Origin,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> ConfirmedView:
        """Lock a device that has an owner, who must then sign in again to unlock it."""
        device = caller.find_peer(self._machine.state, name, tenant, "device")
        command = SetUnlock(device.number, None, 0, origin)
        return await self._confirmations.execute(command, device.name, for_agents=True)

    async def unlock_device(
        self,
        name: NameField,
        body: UnlockTerms,
        origin: Origin,
        *,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> PeerView:
        """Unlock a device for its owner, at one address. The audit trail says "without MFA"."""
        state = self._machine.state
        device = caller.find_peer(state, name, tenant, "device")
        require_usable(state, device, self._time.unix_time())
        period_s = body.for_s or unlock_period_s(require_tenant(state, device.tenant))
        address = body.address.packed if body.address else await self._locate(device, caller)
        started_s = int(self._time.unix_time())
        unlock = Unlock(started_s + period_s, address, started_s)
        revision = device.revision if revision is None else revision
        await self._execute(SetUnlock(device.number, unlock, 0, origin, revision))
        return self._peers.view(caller.find_peer(self._machine.state, name, device.tenant))

    async def _locate(self, device: Peer, caller: Caller) -> bytes:
        """Return the address from which a device is connected. Raises ConflictError."""
        if not device.spec.owner:
            raise ConflictError(f"{device.name} has no owner, and so needs no unlock")
        answer = await self._inspection.ask_gateway(device, caller)
        address = source_of(answer)
        if answer is None or address is None:
            advice = "let its owner turn the tunnel on, or give --address"
            raise ConflictError(f"{device.name} is not connected; {advice}")
        if answer.other_place:
            advice = "replace its key, or give the --address at which its owner is"
            raise ConflictError(f"the file of {device.name} is used in two places; {advice}")
        return address
