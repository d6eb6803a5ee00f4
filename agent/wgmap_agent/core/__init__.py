"""The agent's core: all protocol logic, as state machines without I/O.

``control`` talks to the map servers, and ``data`` to other agents. Neither half imports the other:
``agent`` joins them, and is the place to start reading. The other modules serve both.
"""
