"""The replicated state machine.

``rows`` and ``commands`` define the data, and ``state`` holds the tables. On one server,
``replica.evaluation`` turns commands into the rows of an entry; on all, ``machine`` writes them.

``rules`` lists the rules. They are pure functions, in one file for each resource: ``peers``,
``life_cycle`` (of peers), ``groups`` (with devices), ``holding`` (of groups), ``invitations``,
``pools``, ``registration`` (mappings), ``tenants``, ``policies``, ``tokens``, ``servers``,
``cluster_keys``, ``gateways``, ``presence``, ``usage``, ``cluster``, ``restore`` and ``audit``.

``suspension``, ``placements``, ``signed_tenants`` and ``quota`` then check the rows that any rule
returns, and ``events`` derives the events from them.

A rule only checks and writes. It takes time in proportion to its command, whatever the tables hold,
and returns no rows if nothing changes. Proposers do the rest beforehand, with ``searches``.
"""
