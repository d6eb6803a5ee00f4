"""Writes and repairs the nftables tables of servers, hosts and gateways.

Rules that depend only on the configuration are nft text: see ``text_rules``, ``syntax`` and
``meters``. Rules that change while a packet waits use netlink, which is faster: see
``twin_tables``, ``nftrules``, ``nftsets`` and ``nftmaps``. A table of either kind has an ``owner``,
which has it repaired when another program changes it.
"""
