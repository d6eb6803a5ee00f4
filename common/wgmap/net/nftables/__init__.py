"""Tables of nftables, for servers, hosts and gateways.

Rules that follow a configuration are text: see ``text_rules`` and ``syntax``. Those for which a
packet waits are netlink messages: see ``twin_tables``, ``nftrules``, ``nftsets`` and ``nftmaps``.
A ``keeper`` has both kinds repaired when another program changes them.
"""
