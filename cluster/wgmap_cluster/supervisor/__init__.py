"""The supervisor: owns the interfaces and the UDP socket, and keeps the other processes running."""
