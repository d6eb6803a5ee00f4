"""The TLS listener: a fifth process of a server, for agents whose networks block UDP (ADR 27).

It runs only with ``control.tls_port``, and knows no key and no table.

- ``listener`` accepts TLS links, and passes their messages to this server's control port.
- ``connections`` has the limits on connections and on their work.
- ``certificate`` loads or makes the certificate.
- ``sandbox`` takes away the capabilities and system calls that the process does not need.
"""
