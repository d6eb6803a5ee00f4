"""How an agent's service is run: as a process on a host, or as a tenant of a shared gateway.

These settings are no part of the configuration file. The program that runs the service chooses
them, and each component reads the one that concerns it.
"""

from dataclasses import dataclass
from math import inf


@dataclass(frozen=True, slots=True)
class Hosting:
    """What a service's surroundings do for it. The defaults are those of ``wgmap-agent run``."""

    # The machine's VRRP decides which member of the group is the holder, and the service hears
    # of that through ``Service.follow_machine``. Otherwise the members and the servers decide.
    machine_decides_role: bool = False
    # A drift check looks for what only another program could have changed: links, rules, sysctls,
    # and WireGuard's keys and peers. After one without a finding, the pause grows by this factor.
    drift_check_slowdown: float = 1.0
    # The pause between two dumps of a WireGuard interface while its peers send no data.
    # It counts only where the usual pause is shorter.
    quiet_poll_s: float = 0.0
    # Likewise between two looks at the health of a service that works.
    health_interval_s: float = 0.0
    # Another stateful firewall may filter the control interface. Its conntrack entries then need
    # an empty datagram now and then.
    has_other_firewall: bool = True
    # The memory for the peers' grants, and again for those of a gateway's pairs (``GrantMemory``).
    # Beyond it, further peers get no rights, and the oldest pairs are evicted.
    max_grant_bytes: float = inf
    # The network namespace serves one customer alone, and has none of the machine's services.
    has_own_namespace: bool = False
    # The servers can be reached from another port, if ``control.port`` is taken.
    has_spare_port: bool = True

    def drift_check_interval_s(self, usual_s: float) -> float:
        """Return the seconds between two drift checks that find nothing, given the usual ones."""
        return usual_s * self.drift_check_slowdown


STANDALONE = Hosting()
