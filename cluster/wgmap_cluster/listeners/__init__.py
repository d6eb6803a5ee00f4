"""What the two TLS ports of a server share: the acceptor, and their X.509 certificates."""
