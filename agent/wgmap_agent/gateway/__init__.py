"""The gateway through which stock WireGuard devices reach the overlay (ADR 26)."""
