"""The machine's nftables table in the kernel, with the tenants' traffic counters.

The table stays while the supervisor is stopped. A counter's name contains a random ID, its *epoch*.
A counter that was lost is recreated with another epoch, so that readers can tell that it restarted.
"""

import secrets
from collections import defaultdict
from collections.abc import Iterable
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
    """The machine's nftables table, which ``fit`` reconciles. Methods block; raise NetworkError."""

    # The supervisor's event loop waits for nft, and failovers with it. It repeats a failed ``fit``.
    _timeouts_s = (3.0, 3.0)

    def __init__(self) -> None:
        """Open the sockets. ``close`` leaves the table in place."""
        super().__init__(NAME, MODULES)
        self._initial_state = ""  # declarations that are written with the rules, but not compared
        self._linked: list[Tenant] = []  # the tenants that may have WireGuard sessions

    def fit(self, machine: Machine, tenants: Iterable[Tenant]) -> dict[str, TenantBytes]:
        """Make the nftables table serve exactly these tenants; return removed ones' last counters.

        It writes only if something differs. Call it before a tenant's link is made, and every few
        seconds to follow the machine's networks. The caller enables IPv4 forwarding.
        """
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
        for name, value in nftrules.read_bytes(self._reader, NAME).items():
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
