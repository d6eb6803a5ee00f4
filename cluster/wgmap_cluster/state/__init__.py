"""The replicated state machine.

``rows`` and ``commands`` define the data, ``state`` holds the tables, and ``machine`` applies each
command by a rule. Rules are pure functions, in one file for each resource: ``peers``,
``life_cycle`` (of peers), ``groups`` (with devices), ``holding`` (of groups), ``invitations``,
``pools``, ``registration`` (mappings), ``tenants``, ``policies``, ``tokens``, ``servers``,
``signing_keys``, ``cluster``, ``restore`` and ``audit``.

A rule only checks and writes. It takes time in proportion to its command, whatever the tables hold,
and returns no rows if nothing changes. Proposers do the rest beforehand, with ``searches``.
"""
