"""Adds certificates to the API requests that enrol or change the peers of a signed tenant.

Hosts of a signed tenant believe the signer, not the map servers. So a command such as ``wgmap peer
set`` has two jobs there: to issue a certificate on the operator's machine (``signing.signer``), and
to send it to the servers together with the change. ``SigningRegistrar`` does both, in place of the
plain ``Registrar``, which only sends requests.

A compromised server must not get anything signed. So only what the operator has typed reaches the
signer, through ``_typed``; the other values come from the signer's own database, the *ledger*. A
server's answer can stop a command or cause a warning, but supplies no value of a certificate. Of a
device's WireGuard configuration it supplies only the endpoint.
"""

import re
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from wgmap.addresses import HostPort, parse_network, prefix_to_bytes
from wgmap.cli.api_client import Client, path_segment
from wgmap.errors import (
    ChangedError,
    ConfigError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    WgmapError,
)
from wgmap.identifiers import PackedPrefix, TenantId
from wgmap.protocol import joining
from wgmap.protocol.trust import Certificate, CertificateKind, Credentials
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_cluster.cli.command import resources
from wgmap_cluster.cli.trust.registrar import (
    TRUST_VARIABLE,
    Condition,
    Fields,
    Registrar,
    group_path,
    peer_path,
)
from wgmap_cluster.peer_config import device_file
from wgmap_cluster.signing import directory
from wgmap_cluster.signing.ledger import LedgerEntry, Settings
from wgmap_cluster.signing.signer import UNTIL_RENEWED, Change, Signed, Signer, group_routes, pools
from wgmap_cluster.state.peer_spec import NAME_PATTERN
from wgmap_cluster.state.prefixes import is_host, text

_KEY_FIELDS = "key", "device_key", "gateway_key"
_SIGNED_FIELDS = {"name", "prefixes", "routes", "group", *_KEY_FIELDS}
_CHANGEOVER_FIELDS = {"prefixes", "group", "tags"}
_REFUSED_FIELDS = {
    "move_to": "a host trusts the signer of one tenant; delete it here, and invite it there",
    "control_key": "a signed host gets new keys with wgmap invite --replace",
    "lisp_key": "a plain LISP client has no certificate, so signed hosts would reject it",
}


def open_registrar(client: Client, path: Path, tenant: str | None) -> "SigningRegistrar":
    """Open a signing directory for the running command. Raises ConfigError for another tenant's.

    It sends no request, so that a failing server cannot keep ``end`` from updating the ledger.
    """
    signer = resources().enter_context(directory.opened(path))
    own = signer.ledger.settings
    if tenant not in (None, own.tenant):
        advice = f"change or unset ${TRUST_VARIABLE}"
        raise ConfigError(f"{path} signs for tenant {own.tenant}, not for {tenant}; {advice}")
    return SigningRegistrar(client, signer, path)


def check_same_tenant(path: Path, own: Settings, instance_id: TenantId) -> None:
    """Raise ConflictError unless the signing directory belongs to the tenant with this instance ID.

    A tenant's name is not enough: it can pass to another customer, whose hosts would then trust the
    former one's certificates.
    """
    if own.instance_id != instance_id:
        raise ConflictError(
            f"{path} signs for tenant {own.tenant} with the instance ID {own.instance_id}, not"
            f" {instance_id}; each tenant needs its own key, so use another ${TRUST_VARIABLE}"
        )


class SigningRegistrar(Registrar):
    """Sends a signed tenant's enrolments and changes of peers to the API, with certificates."""

    def __init__(self, client: Client, signer: Signer, path: Path) -> None:
        super().__init__(client, signer.ledger.settings.tenant)
        self.signer = signer
        self._path = path

    def locked(self) -> AbstractContextManager[None]:
        """Lock the signing directory against other signers, as every ledger change requires."""
        return directory.locked(self._path)

    def check_tenant(self) -> None:
        """Raise ConflictError if the servers have given the tenant's name to another tenant."""
        own = self.signer.ledger.settings
        view = self.client.get(f"/v1/tenants/{path_segment(own.tenant)}")
        check_same_tenant(self._path, own, view["instance_id"])

    def tenant_of_group(self, name: str) -> str | None:
        """Return a group's tenant; ask the servers only if the signer does not know the group."""
        entry = self.signer.ledger.find(name)
        is_signed = entry is not None and entry.certificate.kind is CertificateKind.GROUP
        return self.tenant if is_signed else super().tenant_of_group(name)

    def check_enrolment_by_key(self) -> None:
        """Raise ConfigError, because a host gets its certificate only with an invitation."""
        raise ConfigError(
            "a signed host gets its certificate with its invitation; use wgmap invite,"
            f" or unset ${TRUST_VARIABLE} for a tenant that is not signed"
        )

    def invite(self, fields: Fields) -> Any:
        """Create an invitation, and add the host's credentials, which no server sees."""
        name = fields.get("name", "{host}")
        if fields["uses"] != 1:
            raise ConfigError("uses: a certificate is for one host; invite each host by itself")
        if "{" in name:
            raise ConfigError("name: a certificate needs the whole name, without {host} or {n}")
        change = _typed(fields)._replace(name=None)
        secret = secrets.token_bytes(KEY_BYTES)
        with self.locked():
            view = self._look_up(name)
            replaces = fields["replace"] and self.signer.ledger.find(name) is not None
            if fields["replace"]:
                self._check_replacement(name, change, view)
            elif view and not view["revoked"]:
                advice = "a new machine takes over its name and addresses with --replace"
                raise ConflictError(f"the name is taken: {name}; {advice}")
            with self.signer.ledger.transaction():
                signed, credentials = self.signer.invite(
                    name, change, secret, unix_time(), valid_s=fields["valid_s"], replaces=replaces
                )
                if not fields["replace"]:
                    _refuse_takeover(signed)
                    fields = {**fields, "prefixes": _texts(signed.entry.certificate.prefixes)}
            return self._send(signed, partial(self._invite_with, credentials), fields)

    def _invite_with(self, credentials: Credentials, fields: Fields) -> Any:
        created = super().invite(fields)
        try:
            invitation = joining.read(created["invitation"])
        except joining.InvitationError as error:
            raise WgmapError("the server's invitation is damaged; repeat the command") from error
        return {**created, "invitation": invitation.signed(credentials).write()}

    def add_group(self, fields: Fields) -> Any:
        """Add a group."""
        return self._add(CertificateKind.GROUP, super().add_group, fields)

    def add_device(self, fields: Fields) -> Any:
        """Add a device, with addresses that the signer chooses from its own records."""
        view = self._add(CertificateKind.DEVICE, super().add_device, fields)
        device = self.signer.require(fields["name"], CertificateKind.DEVICE)
        if not device.file_options:  # A repetition keeps the first, as the servers do.
            self._keep_file_options(device.name, device_file.FileOptions().merged(fields).view())
        if not all(map(is_host, device.certificate.prefixes)):
            with self.locked():
                view = _warn(view, self._sign_sites(device))
            view = _warn(view, self._refusals(device.name, known=view["warnings"]))
        return self._with_own_values(view, fields["name"], fields.get("endpoint"))

    def show_device(self, name: str, endpoint: str | None) -> Any:
        """Fetch a device, and take the values for its configuration from the signer's ledger."""
        return self._with_own_values(super().show_device(name, endpoint), name, endpoint)

    def set_peer(self, name: str, fields: Fields, revision: Condition = None) -> Any:
        """Change a peer of any kind."""
        kind = CertificateKind.DEVICE if "device_key" in fields else None
        result = self._set(name, kind, partial(super().set_peer, name, revision=revision), fields)
        if "file_options" in fields:
            self._keep_file_options(fields.get("name", name), fields["file_options"])
        return result

    def _keep_file_options(self, name: str, options: Fields) -> None:
        with self.locked():
            entry = self.signer.require(name, CertificateKind.DEVICE)
            self.signer.ledger.put(replace(entry, file_options=dict(options)))

    def set_group(self, name: str, fields: Fields, revision: Condition = None) -> Any:
        """Change a group, and reissue the certificates of its members."""
        send = partial(super().set_group, name, revision=revision)
        return self._set(name, CertificateKind.GROUP, send, fields)

    def end(self, name: str, revision: int | None, *, revokes: bool = False) -> Any:
        """Delete or revoke a peer, first in the ledger and then on the servers.

        In this order, no server can keep the certificate renewed by refusing the request. The
        deletion of a peer that only the ledger has succeeds, because it frees the name.
        """
        with self.locked():
            if revision is not None:
                current = self.client.get(peer_path(name, self.tenant))["revision"]
                if current != revision:
                    raise ChangedError(f"not done: {name} is at revision {current}")
            entry = self.signer.ledger.find(name)
            if entry and self.signer.is_seat(entry) and not revokes:  # The servers would keep it.
                advice = "it ends with wgmap tenant set --gateway none, and wgmap trust renew"
                raise ConflictError(f"{name} is a part of the shared gateway; {advice}")
            was_signed = self.signer.end(name, unix_time())
        if not was_signed:
            self.check_tenant()
            result = super().end(name, revision, revokes=revokes)
            return _warn(result, [f"the ledger had no peer named {name}"])
        reminder = f"the certificate of {name} is {UNTIL_RENEWED}"
        try:
            self.check_tenant()
            try:
                result = super().end(name, revision, revokes=revokes)
            except NotFoundError:
                if revokes:
                    raise
                result = _deleted_in_ledger(name)
        except WgmapError as error:
            error.args = (f"{error}; the ledger has ended {name} all the same, but {reminder}",)
            raise
        with self.locked():
            return _warn(result, [reminder, *self._sign_sites(entry)])

    def certificate_in(self, view: Fields | None) -> Certificate | None:
        """Return the certificate of a peer or an invitation, if our key has signed it."""
        return self.signer.read(decode(view.get("certificate"))) if view else None

    def has_joined(self, entry: LedgerEntry, shown: Certificate | None) -> bool:
        """Return whether the servers' certificate shows that a peer used its last invitation."""
        return not entry.invited_until or bool(shown and shown.holder == entry.certificate.holder)

    def deliver(self, signed: Signed, name: str) -> None:
        """Upload a peer's new certificate to the servers, with the settings that it certifies."""
        kind = signed.entry.certificate.kind
        send = super().set_group if kind is CertificateKind.GROUP else super().set_peer
        fields = self._values(signed.entry, kind) | _key_field(signed.entry.certificate)
        send(name, fields | {"certificate": encode(signed.data)})
        self.signer.delivered(signed)

    def certifies_as_shown(self, entry: LedgerEntry, view: Fields) -> bool:
        """Return whether the servers have all of a peer's certified values already."""
        kind = entry.certificate.kind
        fields = self._values(entry, kind) | _key_field(entry.certificate)
        shown = {**view, "prefixes": sorted(view["prefixes"]), "group": view["group"] or ""}
        wanted = fields | {"prefixes": sorted(fields["prefixes"])}
        is_equal = all(shown.get(field) == value for field, value in wanted.items())
        return is_equal and kind is not CertificateKind.GROUP

    def _look_up(self, name: str) -> Fields | None:
        """Fetch a peer before signing, and recover its certificate if the signer has lost it."""
        self.check_tenant()
        try:
            view: Fields = self.client.get(peer_path(name, self.tenant))
        except NotFoundError:
            return None
        if not view["revoked"] and (certificate := self.certificate_in(view)):
            self.signer.recover(certificate)
        return view

    def _check_replacement(self, name: str, change: Change, view: Fields | None) -> None:
        """Refuse ``invite --replace`` if the certificate would not match the peer's settings."""
        if view is None:
            raise NotFoundError(f"tenant {self.tenant} has no peer named {name}")
        is_known = self.signer.ledger.find(name) is not None
        if is_known and (change.prefixes, change.group, change.tags) == (None, None, None):
            return
        shown = _typed({key: view[key] for key in _CHANGEOVER_FIELDS})
        if view["name"] != name or self._identity(change) != self._identity(shown):
            options = [f"--prefix {prefix}" for prefix in view["prefixes"]]
            if shown.group:
                options.append(f"--group {shown.group}")
            if fence := self.signer.fence_after(shown):
                options.append(f"--tag {self.signer.ledger.settings.fence}={fence}")
            claim = " ".join((view["name"], *options))
            raise ConflictError(
                f"{name} keeps its settings, and only typed ones are signed;"
                f" the servers say {claim!a}: check that against your records, and type it"
            )

    def _identity(self, change: Change) -> tuple[object, ...]:
        return set(change.prefixes or ()), change.group, self.signer.fence_after(change)

    def _add(self, kind: CertificateKind, send: Callable[[Fields], Any], fields: Fields) -> Any:
        name = fields["name"]
        change = _typed(fields, kind)
        with self.locked():
            view = self._look_up(name)
            with self.signer.ledger.transaction():
                signed = self.signer.add(kind, name, change, unix_time())
                is_repetition = self.certificate_in(view) == signed.entry.certificate
                if view and not (view["revoked"] or is_repetition):
                    raise ConflictError(f"the name is taken: {name}")
                _refuse_takeover(signed)
            return self._send(signed, send, self._request(fields, signed.entry, kind))

    def _set(
        self, name: str, kind: CertificateKind | None, send: Callable[[Fields], Any], fields: Fields
    ) -> Any:
        change = _typed(fields, kind)
        with self.locked():
            view = self._look_up(name)
            entry = self.signer.ledger.find(name)
            if not self._needs_signer(entry, fields):
                return send(fields)
            if entry is None and kind is CertificateKind.GROUP and change.prefixes:
                if view and self._lacks_typed_values(name, change):
                    advice = "type its --gateway-key and the --tag of its fence too"
                    raise ConflictError(f"{name} has no certificate yet; {advice}")
                signed = self.signer.add(kind, name, change, unix_time())
            else:
                self._require_joined(self.signer.require(name, kind), view)
                signed = self.signer.change(name, change, unix_time())
            result = self._send(signed, send, self._request(fields, signed.entry, kind))
            warnings = self._sign_members(self.signer.members(signed.entry))
            return _warn(result, [*warnings, *self._sign_sites(signed.previous, signed.entry)])

    def _needs_signer(self, entry: LedgerEntry | None, fields: Fields) -> bool:
        if not _SIGNED_FIELDS.isdisjoint(fields):
            return True
        if entry and entry.certificate.kind is CertificateKind.DEVICE and "exit" in fields:
            return True
        fence = entry.certificate.fence if entry else ""
        is_undelivered = entry is not None and entry.delivered != entry.certificate.serial
        return is_undelivered or self.signer.fence_after(_typed(fields), fence) != fence

    def _lacks_typed_values(self, group: str, change: Change) -> bool:
        """Return whether the operator omitted an existing group's gateway key or fence tag.

        The group's first certificate needs them, and they must not be taken from a server.
        """
        view = self.client.get(group_path(group, self.tenant))
        fence = self.signer.fence_after(Change(tags=view["tags"]))
        lacks_fence = self.signer.fence_after(change, fence) != self.signer.fence_after(change)
        return lacks_fence or (bool(view["gateway_key"]) and change.holder is None)

    def _require_joined(self, entry: LedgerEntry, view: Fields | None) -> None:
        if view is None:
            advice = "if a renaming was interrupted, wgmap trust renew completes it"
            raise NotFoundError(
                f"the servers have no such peer, but the ledger has {entry.name}; {advice}"
            )
        if not self.has_joined(entry, self.certificate_in(view)):
            advice = "let its new host join first, or invite that again"
            raise ConflictError(f"the last invitation of {entry.name} is unused; {advice}")

    def _sign_sites(self, *peers: LedgerEntry | None) -> list[str]:
        """Reissue gateway members' certificates with these devices' site LANs; return warnings.

        No error is raised, because the device has changed already and its file may not be printed
        yet.
        """
        devices = (
            peer for peer in peers if peer and peer.certificate.kind is CertificateKind.DEVICE
        )
        routers = (each for each in devices if not all(map(is_host, each.certificate.prefixes)))
        groups = filter(None, map(self.signer.ledger.entry, {router.group for router in routers}))
        members = [each for group in groups for each in self.signer.members_with_other_sites(group)]
        try:
            return self._sign_members(members)
        except WgmapError as error:
            return [f"the members need wgmap trust renew for the networks of devices: {error}"]

    def _refusals(self, device: str, known: list[str]) -> list[str]:
        """Fetch the servers' new warnings about members or hosts that refuse a device's LANs."""
        path = f"/v1/devices/{path_segment(device)}?tenant={self.tenant}&wait=true"
        with suppress(WgmapError):
            return [each for each in self.client.get(path)["warnings"] if each not in known]
        return [f"refusals of its networks are unknown; see wgmap device show {device}"]

    def _sign_members(self, members: Iterable[LedgerEntry]) -> list[str]:
        """Reissue members' certificates with their group's prefixes, and return warnings."""
        warnings = []
        for member in members:
            try:
                self._require_joined(member, self._look_up(member.name))
                self.deliver(self.signer.change(member.name, Change(), unix_time()), member.name)
            except (NotFoundError, ConflictError) as error:
                warnings.append(f"the member {member.name} needs wgmap trust renew later: {error}")
        return warnings

    def _send(self, signed: Signed, send: Callable[[Fields], Any], fields: Fields) -> Any:
        try:
            result = send({**fields, "certificate": encode(signed.data)})
        except UnavailableError as error:
            raise UnavailableError(f"{error}; the ledger has the change, so repeat it") from error
        except WgmapError:
            self.signer.refused(signed)
            raise
        self.signer.delivered(signed)
        return _warn(result, signed.warnings)

    def _request(self, fields: Fields, entry: LedgerEntry, kind: CertificateKind | None) -> Fields:
        """Return a request with the certified values. Only a group's API keeps its ``routes``."""
        is_group = kind is CertificateKind.GROUP
        typed = {key: value for key, value in fields.items() if is_group or key != "routes"}
        return typed | self._values(entry, kind)

    def _values(self, entry: LedgerEntry, kind: CertificateKind | None) -> dict[str, Any]:
        """Return the values in the signer's record of a peer, as fields for the API of a kind."""
        routes = group_routes(entry.certificate)
        prefixes = (prefix for prefix in entry.certificate.prefixes if prefix not in routes)
        fields = {"name": entry.name, "prefixes": _texts(prefixes)}
        if entry.certificate.kind is not CertificateKind.GROUP:
            fields["group"] = self.signer.group_of(entry).name if entry.group else ""
        elif kind is CertificateKind.GROUP:
            fields["routes"] = _texts(routes)
        return fields

    def _with_own_values(self, view: Fields, name: str, typed_endpoint: str | None) -> Any:
        """Replace the server's values in a device's configuration with the signer's own.

        Only the endpoint is the server's: a false one does not have the gateway's private key.
        """
        device = self.signer.require(name, CertificateKind.DEVICE)
        group = self.signer.group_of(device).certificate
        settings = self.signer.ledger.settings
        try:
            endpoint = HostPort.parse(view["file"]["endpoint"])
        except ValueError as error:
            raise WgmapError("no file is printed: the server's endpoint is invalid") from error
        if typed_endpoint := typed_endpoint or device.file_options.get("endpoint"):
            typed = HostPort.parse(typed_endpoint)
            endpoint = HostPort(typed.host, typed.port or endpoint.port)
        gateway = device_file.Gateway(group.holder, pools(group), endpoint)
        values = device_file.values(
            device.certificate.prefixes,
            gateway,
            settings.overlay,
            settings.domain,
            uses_exit=device.uses_exit,
        )
        differing = [key for key, value in values.items() if view["file"].get(key) != value]
        warnings = [f"the file has the ledger's {key}; the servers differ" for key in differing]
        options = device.file_options or device_file.FileOptions().view()
        return _warn({**view, "file": values, "file_options": options}, warnings)


def unix_time() -> float:
    """Return the wall-clock time, for certificate serial numbers and the expiry of invitations."""
    return time.time()  # noqa: TID251  # It must go on across reboots and restores.


def encode(data: bytes) -> str:
    """Return a key or a certificate in base64."""
    return b64encode(data).decode()


def decode(value: object) -> bytes:
    """Decode a base64 value from a server; return empty bytes if it is absent or invalid."""
    try:
        return b64decode(value) if isinstance(value, str) else b""
    except ValueError:
        return b""


def parse_key(field: str, key: str) -> PublicKey:
    """Parse the public key of a field. Raises ConfigError."""
    try:
        return PublicKey.parse(key)
    except ValueError as error:
        raise ConfigError(f"{field}: {error}") from error


def parse_prefixes(field: str, prefixes: Iterable[str]) -> tuple[PackedPrefix, ...]:
    """Parse the prefixes of a field. Raises ConfigError."""
    try:
        return tuple(prefix_to_bytes(parse_network(prefix)) for prefix in prefixes)
    except ValueError as error:
        raise ConfigError(f"{field}: {error}") from error


def _typed(fields: Fields, kind: CertificateKind | None = None) -> Change:
    """Parse the fields that a certificate depends on. Raises ConfigError."""
    for field, reason in _REFUSED_FIELDS.items():
        if field in fields:
            raise ConfigError(f"{field}: {reason}")
    if "name" in fields and not re.fullmatch(NAME_PATTERN, fields["name"]):
        raise ConfigError(
            "name: must be 1 to 63 letters, digits, and after the first '_', '.', '-'"
        )
    values = {field: fields[field] for field in Change._fields if field in fields}
    for field in values.keys() & {"prefixes", "routes"}:
        values[field] = parse_prefixes(field, fields[field])
    if any(map(is_host, values.get("routes", ()))):
        raise ConfigError("routes: must be networks; a single address is one of the prefixes")
    for field in fields.keys() & _KEY_FIELDS:
        values["holder"] = bytes(parse_key(field, fields[field])) if fields[field] else b""
    if kind is CertificateKind.GROUP:
        values["group_routes"] = values.pop("routes", None)
    return Change(**values)


def _refuse_takeover(signed: Signed) -> None:
    """Raise ConflictError if a new peer would take a name that the signer has for another peer.

    The servers' claim that the other peer is gone is not trusted. A command that ended before it
    delivered its certificate has printed nothing, so it may be repeated.
    """
    previous = signed.previous
    if previous is None or not previous.delivered:
        return
    if previous.certificate == signed.entry.certificate:
        return
    # Ansible looks for the words "an earlier invitation", to repeat a join that has failed.
    owner = "an earlier invitation" if previous.invited_until else "an earlier peer"
    raise ConflictError(
        f"the ledger has the name {previous.name} for {owner}, but the servers show no such peer;"
        f" if it is gone or never joined, run wgmap peer delete {previous.name} with this signing"
        " directory; if not, a map server may be compromised"
    )


def _deleted_in_ledger(name: str) -> Fields:
    """Return the result of a deletion, for a peer that the servers do not have."""
    warning = f"only the ledger had {name}; if it has an open invitation, withdraw that"
    confirmations = {"duration_s": 0.0, "confirmed": [], "unconfirmed": []}
    return {"name": name, "changed": True, **confirmations, "warnings": [warning]}


def _key_field(certificate: Certificate) -> dict[str, str]:
    field = {CertificateKind.GROUP: "gateway_key", CertificateKind.DEVICE: "device_key"}.get(
        certificate.kind
    )
    return {field: encode(certificate.holder)} if field else {}


def _texts(prefixes: Iterable[PackedPrefix]) -> list[str]:
    return list(map(text, prefixes))


def _warn(result: Fields, warnings: Iterable[str]) -> Fields:
    return {**result, "warnings": [*result.get("warnings", ()), *warnings]}
