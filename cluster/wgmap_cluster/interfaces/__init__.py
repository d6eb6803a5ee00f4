"""A server's two WireGuard interfaces: the control interface to agents, and the mesh of servers.

Each module compares the desired state with the kernel's and applies only the difference, so the
tunnels survive a restart of the server.

- ``setup`` creates an interface, with its key, address and route.
- ``control`` adds enrolled peers and invitations to the control interface. It also removes the
  control tunnel of a revoked peer. ``control_plan`` computes these changes,
  ``received_bytes`` finds the hosts that have sent packets, and ``endpoints_file``
  keeps the agents' endpoints over a reboot.
- ``mesh`` maintains the tunnels and routes to the other servers.
- ``firewall`` filters the traffic from control tunnels, and relays between them.
- ``activity`` detects silent peers, for ``control`` and ``mesh``.
"""
