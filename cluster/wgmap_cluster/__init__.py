"""The map server: a replicated database of peers and mappings that speaks LISP (RFC 9301).

A server runs as four processes, each with its own package:

- ``supervisor`` starts and watches the other three.
- ``replica`` talks to the other servers. It runs the Raft ``log`` and the ``state`` machine.
- ``responder`` talks to agents. It serves lookups and registrations, and sends notifications of
  changes and revocations. Its package docstring says where each of them is handled.
- ``admin`` talks to operators, through the HTTP API and the web UI.

``stream`` carries the replica's changes to the responder and the admin process. ``interfaces``
manages the server's WireGuard interfaces, and ``cli`` is the operators' command line.
"""
