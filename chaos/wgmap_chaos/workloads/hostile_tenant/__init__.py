"""A hostile tenant, whose token and hosts ask for as much of the servers' work as they can.

``estate`` is what it owns, and ``requests`` and ``messages`` are the tables of its attacks.
``workload`` sends them in turn, while ``bystander`` records what the others get meanwhile.
"""
