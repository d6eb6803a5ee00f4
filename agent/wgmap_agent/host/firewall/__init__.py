"""The nftables tables of a host. Start with ``border``, and for access rules ``enforcement``."""
