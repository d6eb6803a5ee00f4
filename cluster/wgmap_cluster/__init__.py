"""The map server: a replicated database of peers and mappings that speaks LISP (RFC 9301).

A server runs as four processes, each with its own package:

- ``supervisor`` starts and watches the others.
- ``replica`` talks to the other servers. It runs the ``log``, which is embedded or on etcd, and the
  ``state`` machine.
- ``responder`` talks to agents. It serves lookups and registrations, and sends notifications of
  changes and revocations. Its package docstring says where each of them is handled.
- ``admin`` talks to operators, through the HTTP API and the web UI.

With ``control.tls_port`` there is a fifth, ``tls``, for agents whose networks block UDP.

``stream`` carries the replica's changes to the responder and the admin process. ``interfaces``
manages the server's WireGuard interfaces, ``policy`` evaluates access rules, and ``cli`` is the
operators' command line. ``signing`` holds a tenant's key there, and never runs in a server.
"""
