"""HTTP for the admin API: listeners, routing, authentication and connection limits."""
