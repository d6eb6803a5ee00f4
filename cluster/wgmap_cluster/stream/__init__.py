"""The change stream: the rows that committed commands change, delivered to all consumers.

``Machine.changes`` holds the recent changes once, and each consumer is a position in them.
``watch`` serves consumers in the same process. ``messages`` is the protocol between the replica and
the other processes. ``proposer`` is the opposite direction: it submits commands to the log.
``log_share`` limits a tenant's commands, and ``key_rotation`` makes the one for the next key.

Outside of the log, servers exchange ``notes``, and the TLS listener gets ``link_owners``.
"""
