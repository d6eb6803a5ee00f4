"""Pure functions that judge a history (docs/adr/0035-chaos-verdict.md). Start at ``all``.

``progress`` asks whether every effect came that was owed. All others check safety: they judge by
the order of events, and have no bound on time but the staleness that the product itself promises.
"""
