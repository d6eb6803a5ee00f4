"""The holder of a tenant's signing key (ADR 33). It runs in ``wgmap``, never in a server.

``signer`` decides and ``ledger`` remembers. Neither knows the API, a clock or randomness.
"""
