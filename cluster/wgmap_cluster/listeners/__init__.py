"""Code that both TLS ports of a server use: the connection acceptor, and X.509 certificates."""
