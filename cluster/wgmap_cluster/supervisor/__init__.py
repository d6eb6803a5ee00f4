"""The supervisor: the main process of a server, which keeps the other three running.

- ``supervisor`` implements ``wgmap-server run`` and ``wgmap-server reload``.
- ``children`` starts, watches and restarts the replica, the responder and the admin process.
- ``sockets`` opens the responder's sockets and maintains the control interface. The supervisor owns
  the sockets, so datagrams wait in the kernel while the responder restarts.
"""
