"""WireGuard: keys, and one way to configure the kernel's interfaces and those of wireguard-go."""
