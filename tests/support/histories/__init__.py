"""Histories of commands under faults, in the manner of Jepsen, on real logs and deciders.

``run`` has the clients and the faults of processes, ``network`` the faults of messages, and
``history`` the record and its checks. Start with ``run.Run.play_round``.
"""
