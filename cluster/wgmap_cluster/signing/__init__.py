"""The signer, a signed tenant's CA (ADR 33). It runs in ``wgmap``, never in a server.

``signer`` issues certificates and ``ledger`` is its database. Neither uses the API, a clock or
randomness. ``directory`` opens their files, and ``shared_gateway`` issues the certificates for the
peers on a shared gateway.
"""
