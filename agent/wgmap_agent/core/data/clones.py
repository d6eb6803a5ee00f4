"""Finds clones: other hosts with this host's keys, made from a template or a restored image.

If our identity was registered at an address that is not ours, we send a probe there that is
encrypted for our own data key. Only a clone can read it, and it answers with such a probe.
"""

from collections.abc import Iterable
from functools import partial

from wgmap.addresses import Endpoint
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.data.early_crypto import PROBE_NUMBER, Header, MessageType, Secrets
from wgmap_agent.core.events import CloneFound
from wgmap_agent.core.nonces import Nonces, Purpose, sequence_of

MAX_AGE_S = 60.0  # of a clone's probe, by our clock


class CloneDetector:
    """Sends and answers probes for cloned hosts. Probes have even IDs, and answers odd ones."""

    def __init__(self, context: Context, secrets: Secrets, nonces: Nonces) -> None:
        self._context = context
        self._secrets = secrets
        self._nonces = nonces
        self._newest_id = 0  # sent or received; older ones are replays, or our own

    def ask(self, now: float, own_key: PublicKey, endpoints: Iterable[Endpoint]) -> None:
        """Probe the endpoints at which a clone of this host may be."""
        self._send(own_key, self._next_even_id(now), endpoints)

    def on_message(
        self, now: float, own_key: PublicKey, source: Endpoint, header: Header, data: bytes
    ) -> None:
        """Report a clone of this host if a message is a probe encrypted with our own data key.

        A probe that is not itself an answer is answered, so that the clone learns of us too.
        """
        sequence = sequence_of(header.contact)
        oldest = max(self._newest_id, self._nonces.sequence_at(now - MAX_AGE_S))
        if (header.type, header.number) != (MessageType.PACKET, PROBE_NUMBER) or sequence <= oldest:
            return
        seals = self._secrets.seals(header.contact, own_key, asked=False)
        if all(seal.open(data) is None for seal in seals):
            return
        self._newest_id = sequence
        self._context.events.append(CloneFound())
        if header.contact % 2 == 0:
            self._send(own_key, self._next_even_id(now) + 1, [source])

    def _next_even_id(self, now: float) -> int:
        """Return an even probe ID above the last one received, even from a clock that is ahead."""
        newest = max(self._nonces.issue(now, Purpose.REFRESH), self._newest_id)
        return newest + 2 - newest % 2

    def _send(self, own_key: PublicKey, contact_id: int, endpoints: Iterable[Endpoint]) -> None:
        self._newest_id = contact_id
        for seal in self._secrets.seals(contact_id, own_key, asked=True)[:1]:
            probe = partial(seal.seal, MessageType.PACKET, PROBE_NUMBER, b"")
            self._context.replies.early += [(endpoint, probe) for endpoint in endpoints]
