"""The holder of a tenant's signing key (ADR 33). It runs in ``wgmap``, never in a server.

``signer`` decides and ``ledger`` remembers. Neither knows the API, a clock or randomness.
``directory`` opens their files, and ``shared_gateway`` signs for the peers on a shared gateway.
"""
