"""Prometheus metrics and health checks of a daemon."""
