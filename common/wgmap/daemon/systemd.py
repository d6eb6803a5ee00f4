"""Notifications to systemd (sd_notify(3)). Without a service manager they do nothing."""

import os
import socket

MAX_INTERVAL_S = 10.0


def notify(*states: str) -> bool:
    """Send states such as ``READY=1`` to the service manager that NOTIFY_SOCKET names.

    Returns False if the manager's queue is full; the caller must then try again.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return True
    name = "\0" + address[1:] if address.startswith("@") else address
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
        sender.setblocking(False)
        try:
            sender.sendto("\n".join(states).encode(), name)
        except BlockingIOError:
            return False
        except OSError:
            return True  # A manager that has gone away must not stop the daemon.
    return True


def watchdog_interval_s() -> float:
    """Return the seconds between keepalives to systemd's watchdog: 1/3 of its timeout, up to 10."""
    watchdog_us = os.environ.get("WATCHDOG_USEC", "")
    return min(MAX_INTERVAL_S, int(watchdog_us) / 3e6) if watchdog_us.isdigit() else MAX_INTERVAL_S
