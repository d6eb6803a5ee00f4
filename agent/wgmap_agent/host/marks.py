"""Recognises the tunnels' own packets by one byte of their mark.

All programs of a host share the 32 bits of a packet's mark. Calico, Kubernetes, Tailscale and mwan3
each rewrite some of the upper 24, also in our packets.
"""


def mask(fwmark: int) -> int:
    """Return the mask of the firewall mark's significant byte: the lowest that is not zero."""
    return next(byte for byte in (0xFF, 0xFF00, 0xFF_0000, 0xFF00_0000) if fwmark & byte)


def match(fwmark: int) -> str:
    """Return the match of nftables for packets that were sent with this mark."""
    bits = mask(fwmark)
    return f"meta mark & {bits:#x} == {fwmark & bits:#x}"
