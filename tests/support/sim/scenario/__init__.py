"""One random scenario that mixes features and faults in simulated time. A seed replays it exactly.

Start with ``play``. ``site`` has the hosts and the operator's intent, ``actions`` all that can
happen to them, and ``checks`` the promises by which a run is judged.
"""
