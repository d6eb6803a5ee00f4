"""Invariants of the UAPI parser for arbitrary answers, for tests and the fuzzer."""

from dataclasses import replace

from wgmap.wg import uapi
from wgmap.wg.interface import (
    InterfaceConfig,
    InterfaceState,
    PeerConfig,
    PeerState,
    WireGuardError,
)


def accept(answer: bytes) -> InterfaceState | None:
    """Parse an answer; None if it is rejected or reports an error. Other exceptions are bugs."""
    try:
        return uapi.parse_state("wg0", answer, {})
    except (uapi.UapiError, WireGuardError):
        return None


def check_answer(answer: bytes) -> None:
    """Check that parsed peers survive a round trip, and that a dump finds the same peers."""
    state = accept(answer)
    if state is None:
        return
    look = uapi.parse_dump("wg0", answer)
    for key, peer in state.peers.items():
        if f"\npublic_key={key.hex()}\n".encode() in b"\n" + answer:  # as they are written
            assert look.peer(key) == peer
    changes = tuple(
        PeerConfig(value.key, value.endpoint, value.allowed_ips, value.keepalive_s)
        for value in state.peers.values()
    )
    try:
        written = uapi.encode(InterfaceConfig(peers=changes))
    except uapi.UapiError:
        return  # an endpoint whose zone cannot be written
    again = accept(written.removesuffix(b"\n") + b"errno=0\n\n")
    assert again is not None
    assert list(again.peers.values()) == [_settable(value) for value in state.peers.values()]


def _settable(peer: PeerState) -> PeerState:
    return replace(peer, last_handshake=None, rx_bytes=0, tx_bytes=0)
