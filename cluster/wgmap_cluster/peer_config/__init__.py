"""Renders the files that peers get: a host's identity, and a device's wg-quick configuration."""
