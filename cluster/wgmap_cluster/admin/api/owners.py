"""The routes with which people see, unlock and lock their own devices, and replace a lost one.

Only an ID token of ``admin.users`` opens them, and it opens nothing else (``http.auth``). An owner
finds a device only through ``_find``, and the rules check the ownership again.
"""

import asyncio
from ipaddress import ip_address
from math import ceil
from typing import Literal

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.config import AddressField, KeyField, NameField, Section
from wgmap.errors import ConflictError, ForbiddenError, NotFoundError, TooFastError
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.protocol.devices import is_same_place
from wgmap.protocol.inspection import DeviceAnswer
from wgmap_cluster.admin import device_config
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.inspection import Inspection, source_of
from wgmap_cluster.admin.api.locks import require_usable
from wgmap_cluster.admin.api.route import OWNERS_PATH, Route
from wgmap_cluster.admin.tokens import Person
from wgmap_cluster.peer_config.device_file import FileOptions, FileView, OptionsView
from wgmap_cluster.state.changes import format_time
from wgmap_cluster.state.commands import Origin, Reason, SetOwnKey, SetUnlock
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import normalize_owner
from wgmap_cluster.state.rows import Peer, Role, Unlock
from wgmap_cluster.state.tenants import require_tenant
from wgmap_cluster.state.unlocks import unlock_period_s
from wgmap_cluster.stream.notes import ClusterTime

# Of each person at each server, so that nobody alone uses up the tenant's part of the audit trail.
CHANGES = Rate(per_s=1 / 1800, burst=30)


class OwnUnlock(Section):
    """The address that the owner has been shown, and confirms."""

    address: AddressField


class OwnKey(Section):
    """The public key of a pair that the owner's browser has made."""

    key: KeyField


class OwnDeviceView(TypedDict):
    """A device on its owner's page."""

    name: str
    description: str
    state: Literal["locked", "unlocked", "moved", "suspended", "ended"]  # moved: to another address
    address: str | None  # from which it is connected; null if it is not, or that is unknown
    in_two_places: bool  # whether its file is used from another address too
    unlocked_until: str | None  # RFC 3339, as are the next two
    can_unlock_until: str | None  # with this sign-in; null if that is too old
    until: str | None  # its end date
    left_s: int  # of its unlock
    can_get_file: bool  # false in a signed tenant
    revision: int


class OwnDevicesView(TypedDict):
    """The caller, and the caller's devices."""

    owner: str
    devices: list[OwnDeviceView]


class OwnFileView(TypedDict):
    """The values for a device's new file, as in ``wgmap device show``."""

    name: str
    file: FileView
    file_options: OptionsView


class Owners:
    """The handlers of /v1/my."""

    def __init__(
        self, machine: Machine, time: ClusterTime, execute: Execute, inspection: Inspection
    ) -> None:
        self._machine = machine
        self._time = time
        self._execute = execute
        self._inspection = inspection
        self._changes = RateLimiter(CHANGES)

    def routes(self) -> list[Route]:
        """Return the routes of this resource. Their role does not count (``Route.audience``)."""
        path = f"{OWNERS_PATH}devices"
        return [
            Route("GET", path, self.list_own_devices, Role.ADMIN),
            Route("POST", path + "/{name}/unlock", self.unlock_own_device, Role.ADMIN),
            Route("POST", path + "/{name}/lock", self.lock_own_device, Role.ADMIN),
            Route("POST", path + "/{name}/key", self.replace_own_key, Role.ADMIN),
        ]

    async def list_own_devices(self, owner: Person) -> OwnDevicesView:
        """List the caller's devices, each with its address and the time that it has left."""
        caller = Caller(owner.role, owner.tenant)
        devices = self._devices(owner)
        asked = (self._inspection.ask_gateway(device, caller) for device in devices)
        answers = zip(devices, await asyncio.gather(*asked), strict=True)
        views = [self._view(device, owner, answer) for device, answer in answers]
        return {"owner": owner.id.name, "devices": views}

    async def unlock_own_device(
        self,
        name: NameField,
        body: OwnUnlock,
        origin: Origin,
        owner: Person,
        revision: int | None = None,
    ) -> OwnDeviceView:
        """Unlock a device at one address, until the tenant's period after the sign-in is over."""
        device, until = self._begin_change(name, owner)
        unlock = Unlock(
            until, body.address.packed, min(owner.signed_in_at, int(self._time.unix_time()))
        )
        await self._execute(SetUnlock(device.number, unlock, owner.signed_in_at, origin, revision))
        return self._view(self._find(name, owner), owner)

    async def lock_own_device(
        self, name: NameField, origin: Origin, owner: Person
    ) -> OwnDeviceView:
        """Lock a device, and end the caller's other sign-ins."""
        device = self._find(name, owner)
        # The lock of an unlocked device passes every limit, and an ended sign-in is refused.
        if device.unlock is None and device.accepts_sign_in(owner.signed_in_at):
            self._count_change(device)
        await self._execute(SetUnlock(device.number, None, owner.signed_in_at, origin))
        return self._view(self._find(name, owner), owner)

    async def replace_own_key(
        self,
        name: NameField,
        body: OwnKey,
        origin: Origin,
        owner: Person,
        revision: int | None = None,
    ) -> OwnFileView:
        """End a device's key and lock it, and return the values for a file with the new key."""
        device, _ = self._begin_change(name, owner)
        stored = FileOptions.of(device.spec.file)
        values = device_config.values(device, self._machine.state, stored.endpoint)
        revision = device.revision if revision is None else revision
        key = bytes(body.key)
        await self._execute(SetOwnKey(device.number, key, owner.signed_in_at, origin, revision))
        return {"name": device.name, "file": values, "file_options": stored.view()}

    def _devices(self, owner: Person) -> list[Peer]:
        assert owner.tenant is not None, "every owner has one"
        state = self._machine.state
        numbers = state.groups.owned_by(owner.tenant, normalize_owner(owner.id.name))
        return sorted((state.peers[number] for number in numbers), key=lambda peer: peer.name)

    def _find(self, name: str, owner: Person) -> Peer:
        for device in self._devices(owner):
            if device.name.lower() == name.lower():
                return device
        raise NotFoundError(f"you have no device named {name!r}")

    def _begin_change(self, name: str, owner: Person) -> tuple[Peer, int]:
        """Return a device that the caller may unlock, and until when. Raises WgmapError."""
        state = self._machine.state
        device = self._find(name, owner)
        require_usable(state, device, self._time.unix_time())
        if state.group_of(device) is None:
            raise ConflictError(f"{device.name} has no gateway; ask your help desk")
        until = self._sign_in_lasts_until(device, owner)
        if until is None:
            detail = "your sign-in is too old, or one of your devices has changed since"
            raise ForbiddenError(f"{Reason.OLD_SIGN_IN}: {detail}")
        self._count_change(device)
        return device, until

    def _count_change(self, device: Peer) -> None:
        """Raise TooFastError if a device's owner has made too many changes."""
        account = device.tenant, device.spec.owner
        if not self._changes.allows(account, now()):
            wait_s = ceil(self._changes.wait_s(account, now(), 1))
            detail = f"too many changes; wait {ceil(wait_s / 60)} min, or ask your help desk"
            raise TooFastError(detail, wait_s)

    def _sign_in_lasts_until(self, device: Peer, owner: Person) -> int | None:
        tenant = require_tenant(self._machine.state, device.tenant)
        until = owner.signed_in_at + unlock_period_s(tenant)
        is_valid = device.accepts_sign_in(owner.signed_in_at) and self._time.unix_time() < until
        return until if is_valid else None

    def _view(
        self, device: Peer, owner: Person, answer: DeviceAnswer | None = None
    ) -> OwnDeviceView:
        state = self._machine.state
        unix_time = self._time.unix_time()
        unlock = device.unlock_at(unix_time)
        source = source_of(answer)
        offer = self._sign_in_lasts_until(device, owner)
        end = device.spec.until
        view: OwnDeviceView = {
            "name": device.name,
            "description": device.spec.description,
            "state": "unlocked" if unlock else "locked",
            "address": str(ip_address(source)) if source else None,
            "in_two_places": answer is not None and answer.other_place is not None,
            "unlocked_until": format_time(unlock.until) if unlock else None,
            "can_unlock_until": format_time(min(offer, end or offer)) if offer else None,
            "until": format_time(end) if end else None,
            "left_s": int(unlock.until - unix_time) if unlock else 0,
            "can_get_file": not state.is_signed(device.tenant),
            "revision": device.revision,
        }
        if device.spec.has_ended(unix_time):
            view["state"] = "ended"
        elif not state.is_active(device):
            view["state"] = "suspended"
        elif unlock and source and not is_same_place(source, unlock.address):
            view["state"] = "moved"
        return view
