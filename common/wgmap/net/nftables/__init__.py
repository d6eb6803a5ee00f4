"""Tables of nftables, for servers, hosts and gateways.

Rules that follow a configuration are text: see ``text_rules``, ``syntax`` and ``meters``. Those for
which a packet waits are netlink: see ``twin_tables``, ``nftrules``, ``nftsets`` and ``nftmaps``.
A table of either kind has an ``owner``, which has it repaired when another program changes it.
"""
