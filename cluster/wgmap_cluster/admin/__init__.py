"""The admin process of a server: the HTTP API, the web UI and the metrics.

``http`` serves the resources in ``api``, which read the state from ``replica``. ``tokens``
and ``oidc`` identify callers, and ``metering`` gives each tenant its share of time. ``fleet``,
``health``, ``gateway_health`` and ``distrust`` derive the lists and problems that operators see.
"""
