"""A hostile tenant, whose token and hosts cause as much load on the servers as they can.

``estate`` is what it owns, and ``requests`` and ``messages`` are the tables of its attacks.
``workload`` sends them in turn, while ``bystander`` records what the others get meanwhile.
"""
