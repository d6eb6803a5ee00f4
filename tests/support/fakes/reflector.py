"""Answers to NAT probes, for the map servers of tests."""

from wgmap.addresses import Endpoint
from wgmap.protocol import nat_probe
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.cookies import Cookies


def reflect(
    server: PublicKey,
    probe: bytes,
    seen: Endpoint,
    now: float = 0.0,
    cookies: Cookies | None = None,
) -> bytes:
    """Return the answer of the server with this control key, or b"" if it would send none."""
    if nat_probe.is_unchanged(probe, seen):
        return b""
    issuer = cookies or Cookies(server)

    def issue(nonce: bytes, source: Endpoint) -> bytes:
        return issuer.issue(nonce, source, now)

    return nat_probe.answer(nat_probe.mac_key(server), probe, seen, 0, issue) or b""
