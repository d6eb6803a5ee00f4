"""The demo: tunnels on demand over real WireGuard, shown and measured by one command."""
