"""Pure functions that check a run's history (docs/adr/0035-chaos-verdict.md). Start at ``all``.

``progress`` checks liveness: that every required effect has occurred. All others check safety: they
judge by the order of events, and their only time limit is the product's own staleness bound.
"""
