"""The interface by which the supervisor runs the two programs of each tenant.

``wgmap-agent run-tenant SLOT agent`` and ``wgmap-agent run-tenant SLOT resolver`` start as root,
enter the tenant's sandbox, and become the program. They send no notifications to systemd. The
agent starts wireguard-go if the kernel has no WireGuard, and a restart must leave that running.
"""

from typing import Protocol

PROGRAMS = "agent", "resolver"


class Launcher(Protocol):
    """Runs each tenant's agent and resolver, which outlive the supervisor.

    Methods may block, and raise WgmapError.
    """

    def running(self) -> set[int]:
        """Return the slots whose programs both run, or will be restarted without the supervisor."""

    def start(self, slot: int) -> None:
        """Start those programs of a slot that do not run, without waiting until they are ready."""

    def restart(self, slot: int) -> None:
        """Restart a slot's agent and resolver. Their wireguard-go keeps running."""

    def stop(self, slot: int) -> None:
        """Stop a slot's agent and resolver, if they run, and wait for their exit."""
