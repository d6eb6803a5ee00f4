"""The machine's nftables table in the kernel, with the tenants' traffic counters.

The table stays while the supervisor is stopped. A counter's name contains a random ID, its *epoch*.
A counter that was lost is recreated with another epoch, so that readers can tell that it restarted.
"""

import secrets
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from fractions import Fraction

from wgmap.net import link_routes
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.text_rules import Rules
from wgmap.protocol.shared_gateways import SLOTS, TenantBytes
from wgmap.wg.process import exists
from wgmap_agent.core.problems import Note
from wgmap_agent.host.desired import MAX_LINK_ROUTES
from wgmap_agent.host.firewall import connections, drops
from wgmap_agent.shared_gateway import machine_rules
from wgmap_agent.shared_gateway.addresses import link_of
from wgmap_agent.shared_gateway.machine_rules import COUNTERS, Machine, Tenant, counter_name

NAME = "wgmap_tenants"
MODULES = (
    "nf_tables, nft_chain_nat, nft_connlimit, nft_ct, nft_fib_inet, nft_limit, nft_masq,"
    " nft_numgen and nft_objref"
)
FOR_EXITS = Fraction(7, 8)  # of the machine's table of connections
_QUOTA_WHY = "a quota of this machine is used up, by this tenant or by all tenants together"
_QUOTA_FIX = (
    "look for a scan among the tenant's devices and sites; if the load is normal, raise"
    " connections in /etc/wgmap/tenants.toml, and net.netfilter.nf_conntrack_max"
)
NotesByLink = dict[str, Note]  # by the name of a tenant's link


class MachineTable(Rules):
    """The machine's nftables table. Its methods raise NetworkError.

    Call ``fit`` once with all tenants, then ``change`` for each change of the list, and ``repair``
    every few seconds and from ``keep``. All methods block, and wait for each other. With thousands
    of tenants a repair takes seconds, so call every method in a thread, never in the event loop.
    After an error the table remembers what was asked, and the next ``repair`` completes it.
    """

    # The supervisor's event loop waits for nft, and failovers with it. It repeats a failed ``fit``.
    _timeouts_s = (3.0, 3.0)

    def __init__(self) -> None:
        """Open the sockets. ``close`` leaves the table in place."""
        super().__init__(NAME, MODULES)
        self._initial_state = ""  # declarations that are written with the rules, but not compared
        self._linked: list[Tenant] = []  # the tenants that may have WireGuard sessions
        self._lock = threading.RLock()
        self._machine: Machine | None = None
        self._tenants: dict[int, Tenant] = {}  # by slot

    def fit(self, machine: Machine, tenants: Iterable[Tenant]) -> dict[str, TenantBytes]:
        """Make the nftables table serve exactly these tenants; return removed ones' last counters.

        It writes only what differs. The caller enables IPv4 forwarding.
        """
        with self._lock:
            self._tenants = {tenant.slot: tenant for tenant in tenants}
            return self.repair(machine)

    def change(self, tenants: Mapping[int, Tenant | None]) -> dict[str, TenantBytes]:
        """Give each of some slots a tenant, or none; return the removed tenants' last counters.

        Call it after a former tenant's link is gone, and before a new tenant's link is made.
        """
        with self._lock:
            merged = {**self._tenants, **tenants}
            self._tenants = {slot: tenant for slot, tenant in merged.items() if tenant}
            return self.repair()

    def repair(self, machine: Machine | None = None) -> dict[str, TenantBytes]:
        """Undo other programs' changes, and follow the machine's networks and a new ``machine``.

        Returns the last counters of removed tenants, by ID. It does nothing before ``fit``.
        """
        with self._lock:
            self._machine = machine or self._machine
            return self._write(self._machine, self._tenants.values()) if self._machine else {}

    def _write(self, machine: Machine, tenants: Iterable[Tenant]) -> dict[str, TenantBytes]:
        found = self.read_counters()
        counters = {
            tenant: found.get(tenant.id, TenantBytes(epoch=secrets.token_hex(8)))
            for tenant in sorted(tenants)
        }
        epochs = {tenant: counted.epoch for tenant, counted in counters.items()}
        values = {
            counter_name(counter, tenant.id, counted.epoch): getattr(counted, counter)
            for tenant, counted in counters.items()
            for counter in COUNTERS
        }
        self._linked = [tenant for tenant in counters if exists(link_of(tenant.slot).name)]
        unrecorded = [tenant for tenant in self._linked if tenant.id not in found]
        self._initial_state = machine_rules.unknown_sessions(unrecorded)
        # An existing counter keeps its value. These values matter if a flush precedes the write.
        for name, value in values.items():
            self._initial_state += f"counter {name} {{ packets 0 bytes {value} }}\n"
        routes = link_routes.read(MAX_LINK_ROUTES + 3 * SLOTS)
        connected = [route.prefix for route in routes if route.is_connected]
        limits = connections.read_limits(FOR_EXITS, machine.shares.connections)
        self.repair_rules(machine_rules.render(machine, epochs, connected, limits))
        removed = found.keys() - {tenant.id for tenant in counters}
        # A recreated table has lost these counters, and then the earlier reading is the last.
        return {tenant_id: found[tenant_id] for tenant_id in removed} | self._take_counters(removed)

    def read_counters(self) -> dict[str, TenantBytes]:
        """Return each tenant's traffic counters, in bytes of whole IP packets, by tenant ID."""
        values = defaultdict[tuple[str, str], dict[str, int]](dict)
        with self._lock:
            named = nftrules.read_bytes(self._reader, NAME)
        for name, value in named.items():
            match name.split("/"):
                case [counter, tenant_id, epoch] if counter in COUNTERS:
                    values[tenant_id, epoch][counter] = value
        return {
            tenant_id: TenantBytes(epoch, **counted)
            for (tenant_id, epoch), counted in values.items()
            if len(counted) == len(COUNTERS)
        }

    def read_quota_notes(self) -> NotesByLink:
        """Return a note for tenants whose new connections a quota has just dropped.

        All tenants share the table's few samples, so some may be missing.
        """
        with self._lock:
            samples = drops.read_samples(self._reader, NAME, [drops.TOO_MANY_CONNECTIONS])
        return {
            sample.interface: Note(
                f"new connections to {sample.destination} are dropped, because {_QUOTA_WHY}",
                _QUOTA_FIX,
            )
            for sample in samples
        }

    def remove(self) -> None:
        """Remove the table. The tenants' links must be gone."""
        self.write_rules(None)

    def _take_counters(self, tenant_ids: set[str]) -> dict[str, TenantBytes]:
        """Delete the counters of former tenants, and return their values."""
        if not tenant_ids:
            return {}
        final = {key: value for key, value in self.read_counters().items() if key in tenant_ids}
        for tenant_id, counted in final.items():
            names = (counter_name(counter, tenant_id, counted.epoch) for counter in COUNTERS)
            nftsets.commit(self._reader, {NAME: [nftrules.delete_counter(name) for name in names]})
        return final

    def _replace_rules(self, text: str) -> None:
        super()._replace_rules(self._initial_state + text)

    def _recreate(self, text: str) -> None:
        """Recreate the table, which forgets all sessions, and let their data pass meanwhile."""
        super()._recreate(text + machine_rules.unknown_sessions(self._linked))
