"""The nftables tables of a host. Start with ``chains``, and for access rules ``enforcement``."""
