"""The admin process of a server: the HTTP API, the web UI and the metrics."""
