---
# Required: the file that `make wheelhouse` wrote, on the control host.
# common_wheelhouse: dist/wgmap-wheelhouse-0.3.0-cp311-linux_x86_64.tar

# The directory of the installed releases. `current` links to the active release.
common_root: /opt/wgmap
common_keep_releases: 3
common_python: python3

# The address space inside the tunnels.
common_overlay: []

# Control addresses are derived from this prefix, so it can never change.
common_control_prefix: fd77:676d:6170::/64

# auto: the kernel's WireGuard where it has one. userspace: wireguard-go in units of its own.
common_wireguard: auto
