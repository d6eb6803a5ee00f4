"""The parts of which the limits of servers and agents are made. No I/O.

- ``sources`` names an unauthenticated sender.
- ``token_bucket`` limits the rate of each key.
- ``limit`` combines buckets: one for each sender, one for all, and a reserve for quiet senders.
- ``fair_queue`` decides which sender is served next, and which one loses a place.

CONTRIBUTING.md says when a new limit is allowed.
"""
