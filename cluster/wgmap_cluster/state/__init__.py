"""The replicated state machine.

``rows`` and ``commands`` define the data, ``state`` holds the tables, and ``machine`` applies each
command by a rule. Rules are pure functions, in one file for each resource: ``peers``,
``invitations``, ``registration`` (mappings), ``instances``, ``servers``, ``cluster``, ``restore``
and ``audit``.
"""
