"""The change stream: what the log commits, as rows, to every process and part that needs it.

``state.changes`` keeps the newest changes once, and a reader is an index in them. ``following`` has
the readers inside of a replica. Other processes have a ``link`` to it, with ``messages`` in both
directions. ``proposing`` puts commands into the log; ``notes`` and ``clones`` are what replica
and admin both read and write.
"""
