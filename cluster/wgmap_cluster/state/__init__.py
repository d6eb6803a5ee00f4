"""The replicated state machine.

``rows`` and ``commands`` define the data, ``state`` holds the tables, and ``machine`` applies each
command by a rule. Rules are pure functions, in one file for each resource: ``peers``,
``life_cycle`` (of peers), ``invitations``, ``pools``, ``registration`` (mappings), ``instances``,
``tokens``, ``servers``, ``cluster``, ``restore`` and ``audit``.
"""
