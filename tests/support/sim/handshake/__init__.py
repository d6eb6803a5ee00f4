"""A model checker for the agreement by which two agents reset a handshake.

``model`` describes two hosts, whose agents use the product's ``Agreement``. ``checker`` explores
every interleaving of their steps. ``keys`` does the same for the key exchange.
"""
