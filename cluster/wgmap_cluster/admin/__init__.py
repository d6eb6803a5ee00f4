"""The admin process of a server: the HTTP API, the web UI and the metrics.

``http`` serves the resources in ``api``, which read the state from ``replica``. ``tokens``
and ``oidc`` identify callers, and ``metering`` enforces each tenant's CPU quota. ``fleet``,
``health``, ``gateway_health`` and ``distrust`` derive the lists and problems that operators see.
"""
