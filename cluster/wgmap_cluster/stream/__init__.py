"""The change stream: what the log commits, as rows, to every process and part that needs it.

``Machine.changes`` keeps the newest changes once, and a reader is an index in them. ``following``
has the readers inside of a replica. Other processes exchange ``messages`` with it. ``calls`` puts
commands into the log.
"""
