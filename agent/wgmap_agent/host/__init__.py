"""The agent's I/O: sockets, netlink, WireGuard and files. All decisions are made in ``core``."""
