"""Building blocks for the rate limits and fair queues of servers and agents. No I/O.

- ``sources`` names an unauthenticated sender.
- ``token_bucket`` limits the rate of each key.
- ``limit`` combines buckets: one for each sender, one for all, and a reserve for quiet senders.
- ``fair_queue`` decides which sender is served next, and whose item is evicted.

CONTRIBUTING.md says when a new limit is allowed.
"""
