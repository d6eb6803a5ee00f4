"""``wgmap trust renew``: reissue all certificates, and so end those of peers that are gone.

A certificate has no expiry date. A host refuses one whose serial number is below the *floor* in its
own certificate. A renewal raises the floor to the oldest serial number that a present peer still
has, and gives every peer a new certificate with that floor.

For example, a, b and c have the serial numbers 10, 20 and 30, and b is revoked. The next renewal
can raise the floor only to 10, and issues 40 and 50 to a and c. The one after it raises the floor
to 40, and b's certificate is then refused. So a run renews or reports every peer: one that it
skipped would keep all later certificates valid.

A run first compares the *ledger*, the signer's database, with the servers' lists of peers and
invitations. Those lists can remove a peer from the ledger, but a compromised server could
disconnect that peer anyway. They add only certificates that the ledger's own key has signed. A run
can be interrupted and repeated at any point. Start reading at ``Renewal.run``.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from wgmap.errors import ConflictError, UnavailableError, WgmapError
from wgmap.protocol.trust import Certificate, CertificateKind
from wgmap_cluster.cli.peers import fetch_peer, fetch_peers
from wgmap_cluster.cli.trust.registrar import Fields
from wgmap_cluster.cli.trust.signing import SigningRegistrar, decode, encode, unix_time
from wgmap_cluster.signing.ledger import LedgerEntry
from wgmap_cluster.signing.signer import Change, Signed
from wgmap_cluster.state.commands import MAX_RENEWED

FORGOTTEN_SHARE = 10  # Removing more than 1 in this many peers from the ledger needs --yes.
BATCH_BYTES = 24 * 1024  # of certificates, so that a batch fits one command of the servers' log
_KEPT_FIELDS = "name", "revision", "prefixes", "group", "device_key", "tags"  # of a peer's view


@dataclass
class Outcome:
    """The result of a certificate renewal: the number renewed, and peers' names by outcome."""

    renewed: int = 0
    invited: list[str] = field(default_factory=list)  # Open invitations keep the floor low.
    forgotten: list[str] = field(default_factory=list)
    taken_back: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)  # at the servers, but not in the ledger
    unproven: list[str] = field(default_factory=list)  # still with the keys of their invitations
    other_fence: list[str] = field(default_factory=list)  # by their tags at the servers
    failed: dict[str, str] = field(default_factory=dict)  # with the reasons


class _Listed(NamedTuple):
    """A peer or an open invitation as the servers list it, with its certificate."""

    name: str
    certificate: Certificate | None
    invited_until: float = 0
    view: Fields = MappingProxyType({})  # the _KEPT_FIELDS of a peer


class _Issued(NamedTuple):
    """A new certificate that the servers do not have yet."""

    peer: _Listed
    signed: Signed


class Renewal:
    """One run of ``wgmap trust renew``."""

    def __init__(self, registrar: SigningRegistrar) -> None:
        self._registrar = registrar
        self._client = registrar.client
        self._signer = registrar.signer
        self._ledger = registrar.signer.ledger
        self._outcome = Outcome()

    def run(self, *, may_forget_many: bool) -> Outcome:
        """Renew the certificates of all peers.

        Raises WgmapError if the servers are unreachable, or lack too many of the ledger's peers.
        """
        with self._registrar.locked():
            last_serial = self._ledger.serial
        # Invitations come first, so that a host that joins meanwhile is in one of the lists.
        invitations = self._list_invitations()
        peers = self._list_peers()
        with self._registrar.locked(), self._ledger.transaction():
            entries = self._ledger.entries()
            # Other signers have changed these meanwhile, so the lists may lack them.
            recent = {each.number for each in entries if each.certificate.serial > last_serial}
            self._take_back(peers + invitations)
            present = self._match(peers)
            gone = self._find_gone(present.keys() | recent, invitations)
            if len(gone) * FORGOTTEN_SHARE > len(entries) and not may_forget_many:
                raise ConflictError(
                    f"nothing was renewed: the servers lack {len(gone)} of the ledger's"
                    f" {len(entries)} peers, such as {gone[0].name}; --yes forgets them permanently"
                )
            self._signer.raise_floor(gone)
        self._outcome.forgotten = [entry.name for entry in gone]
        pending = list(present.items())
        for start in range(0, len(pending), MAX_RENEWED):
            self._client.progress.say(f"renewed {start} of {len(pending)} peers")
            self._renew(pending[start : start + MAX_RENEWED])
        return self._outcome

    def _list_invitations(self) -> list[_Listed]:
        views = self._client.get("/v1/invitations", {"tenant": self._registrar.tenant})
        now = unix_time()
        return [
            _Listed(view["name"], self._registrar.certificate_in(view), now + view["expires_s"])
            for view in views
            if view["state"] == "open"
        ]

    def _list_peers(self) -> list[_Listed]:
        views = fetch_peers(self._client, {"tenant": self._registrar.tenant})
        live = (view for view in views if not view["revoked"])
        peers = (
            _Listed(
                view["name"],
                self._registrar.certificate_in(view),
                view={key: value for key, value in view.items() if key in _KEPT_FIELDS},
            )
            for view in live
        )
        return sorted(peers, key=_order)

    def _take_back(self, listed: list[_Listed]) -> None:
        floors = (each.certificate.floor for each in listed if each.certificate)
        self._ledger.raise_floor(max(floors, default=0))
        for _, certificate, invited_until, _ in listed:
            if certificate and self._signer.recover(certificate, invited_until):
                self._outcome.taken_back.append(certificate.name)

    def _match(self, peers: list[_Listed]) -> dict[int, _Listed]:
        """Map the signer's number for each peer that has joined to the peer on the servers."""
        present = {}
        for peer in peers:
            name, certificate = peer.name, peer.certificate
            number = self._number_of(certificate) if certificate else 0
            entry = self._ledger.entry(number) if number else self._ledger.find(name)
            if entry is None:
                self._outcome.unknown.append(name)
            elif self._registrar.has_joined(entry, certificate):
                present[entry.number] = peer
        return present

    def _number_of(self, certificate: Certificate) -> int:
        """Return the number of a certificate's peer in the signer's database (the ledger), or 0.

        This also finds long superseded certificates, which a restored cluster may have.
        """
        serial = certificate.serial
        return self._ledger.peer_of(serial) or self._ledger.peer_named(certificate.name, serial)

    def _find_gone(self, kept: set[int], invitations: list[_Listed]) -> list[LedgerEntry]:
        """Return the peers in the signer's database that are neither in ``kept`` nor invited.

        An invitation's expiry is taken from that database, so that no server can extend it.
        """
        open_certificates = {each.certificate for each in invitations}
        gone = []
        for entry in self._ledger.entries():
            if entry.number in kept:
                continue
            if entry.certificate in open_certificates and entry.invited_until > unix_time():
                self._outcome.invited.append(entry.name)
            else:
                gone.append(entry)
        return gone

    def _renew(self, batch: list[tuple[int, _Listed]]) -> None:
        """Renew some peers, given with their numbers in the ledger, in few requests."""
        proofs = self._fetch_proofs(batch)
        with self._registrar.locked():
            issued = []
            with self._ledger.transaction():  # It ends before any certificate leaves this machine.
                for number, peer in batch:
                    with self._noting_failure(peer):
                        if signed := self._issue(number, peer, proofs.get(number, {})):
                            issued.append(_Issued(peer, signed))
            accepted = self._deliver_together(issued)
            for each in issued:
                with self._noting_failure(each.peer):
                    if each.peer.name not in accepted:
                        self._registrar.deliver(each.signed, each.peer.name)
                    self._note_success(each)

    def _fetch_proofs(self, batch: list[tuple[int, _Listed]]) -> dict[int, Fields]:
        """Fetch the hosts whose certificates still have the keys of their invitations."""
        views: dict[int, Fields] = {}
        for number, peer in batch:
            entry = self._ledger.entry(number)
            if entry is not None and self._signer.is_unproven(entry):
                with self._noting_failure(peer):
                    views[number] = fetch_peer(self._client, peer.name, self._registrar.tenant)
        return views

    def _issue(self, number: int, peer: _Listed, detail: Fields) -> Signed | None:
        entry = self._ledger.entry(number)
        if entry is None or peer.name in self._outcome.failed:
            return None  # Another signer has just removed the peer, or the servers have.
        shown = self._registrar.certificate_in(detail) if detail else peer.certificate
        if not self._registrar.has_joined(entry, shown):
            raise ConflictError(
                f"the servers no longer show the certificate of {entry.name}; unless its host"
                " was just invited again, a map server may be compromised"
            )
        proof, data_key = decode(detail.get("proof")), decode(detail.get("data_key"))
        return self._signer.renew(entry.name, unix_time(), proof, data_key)

    def _deliver_together(self, issued: list[_Issued]) -> set[str]:
        """Send the certificates that change no value in one request; return who took one.

        The others are sent one by one afterwards, which repairs their values or shows their errors.
        """
        plain = []
        size = 0
        for each in issued:
            size += len(each.signed.data)
            is_plain = self._registrar.certifies_as_shown(each.signed.entry, each.peer.view)
            if is_plain and size <= BATCH_BYTES:
                plain.append(each)
        peers = [
            {"name": peer.name, "revision": peer.view["revision"], "certificate": encode(new.data)}
            for peer, new in plain
        ]
        with suppress(WgmapError):
            if peers:
                body = {"tenant": self._registrar.tenant, "peers": peers}
                skipped = set(self._client.change("POST", "/v1/certificates", body)["skipped"])
                accepted = [each for each in plain if each.peer.name not in skipped]
                with self._ledger.transaction():
                    for each in accepted:
                        self._signer.delivered(each.signed)
                return {each.peer.name for each in accepted}
        return set()

    def _note_success(self, issued: _Issued) -> None:
        entry = issued.signed.entry
        self._outcome.renewed += 1
        if self._signer.is_unproven(entry):
            self._outcome.unproven.append(entry.name)
        fence = self._signer.fence_after(Change(tags=tuple(issued.peer.view["tags"])))
        if fence != entry.certificate.fence:
            self._outcome.other_fence.append(entry.name)

    @contextmanager
    def _noting_failure(self, peer: _Listed) -> Iterator[None]:
        """Record an error that concerns one peer, and go on with the next."""
        try:
            yield
        except UnavailableError:
            raise
        except WgmapError as error:
            self._outcome.failed[peer.name] = str(error)


def _order(listed: _Listed) -> tuple[bool, int]:
    """Return the sort key for renewal: groups first, then the oldest certificates.

    The oldest are those that an interrupted run has not reached.
    """
    if listed.certificate is None:
        return True, 0
    return listed.certificate.kind is not CertificateKind.GROUP, listed.certificate.serial
