"""Verifies peers' certificates and key signatures in a signed tenant, with a per-peer rate limit.

A verification costs several times as much CPU as the rest of a message, and a peer can register one
proof after another. So the result for each peer's last proof is cached, and its new proofs are
rate-limited. A proof beyond the limit is rejected, not ignored: its record may take a right away
from the peer.
"""

from typing import NamedTuple

from wgmap.identifiers import PeerId
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.protocol.trust import RejectionReason, Trust, UntrustedError, verify_proof
from wgmap_agent.core.context import Context
from wgmap_agent.core.schedule import BoundedDict
from wgmap_agent.core.types import Certified

# Of one peer. An honest peer needs one proof for each key and certificate.
NEW_PROOFS = Rate(per_s=5.0, burst=20)


class _Checked(NamedTuple):
    proof: bytes
    key: bytes
    verdict: (
        Certified | RejectionReason
    )  # on the signatures alone, because our floor and fence can change


class Proofs:
    """Verifies each peer's proof (certificate and key signature), and caches the result."""

    def __init__(self, context: Context, trust: Trust) -> None:
        self._counters = context.counters
        self._trust = trust
        self._limit = RateLimiter(NEW_PROOFS)
        self._last = BoundedDict[int, _Checked](context.settings.max_tunnels)  # by peer ID

    def judge(
        self, now: float, peer_id: PeerId, proof: bytes, key: bytes
    ) -> Certified | RejectionReason:
        """Verify a peer's certificate and its signature of its data key.

        Returns the certificate, or the reason for rejecting the peer.
        """
        last = self._last.pop(peer_id, None)
        if last is None or last.proof != proof or last.key != key:
            if not self._limit.allows(peer_id, now):
                return RejectionReason.TOO_MANY_PROOFS
            last = _Checked(proof, key, self._verify(proof, key))
        self._last[peer_id] = last
        verdict = last.verdict
        if isinstance(verdict, RejectionReason):
            return verdict
        return self._trust.objection(verdict.serial, verdict.fence) or verdict

    def _verify(self, proof: bytes, key: bytes) -> Certified | RejectionReason:
        self._counters["proofs_checked"] += 1
        try:
            certificate, networks = verify_proof(self._trust.credentials.signer, proof, key)
        except UntrustedError as error:
            return error.reason
        return Certified(
            name=certificate.name,
            holder=certificate.holder.hex(),
            networks=networks,
            shared=networks[len(certificate.prefixes) :],
            serial=certificate.serial,
            fence=certificate.fence,
        )
