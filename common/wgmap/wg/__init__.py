"""WireGuard: keys, and one device interface for the kernel and for wireguard-go."""
