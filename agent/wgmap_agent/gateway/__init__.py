"""The gateway through which stock WireGuard devices reach the overlay (ADR 26).

Start reading at ``core``, which decides which devices are WireGuard peers, and asks the map servers
through ``client``. ``runner`` does its I/O, and ``service`` starts and stops it. ``table`` confines
the devices and limits handshakes. Under a policy, ``pairs``, ``pair_tables`` and ``pair_filter``
enforce the ACL.
"""
