"""The machine's nftables table in the kernel, with the tenants' traffic counters.

The table stays while the supervisor is stopped. A counter's name contains a random ID, its *epoch*.
A counter that was lost is recreated with another epoch, so that readers can tell that it restarted.

A change of one tenant is one small transaction. Only the start, new rules and a repair write the
whole table, which is one transaction too. So a packet never meets half of a tenant's elements.
"""

import errno
import secrets
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import closing
from fractions import Fraction
from ipaddress import IPv4Network

from wgmap.net import link_routes
from wgmap.net.errors import NetworkError, suppress_errno
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.keeper import Keeper
from wgmap.net.nftables.nftmaps import StaticElement
from wgmap.net.nftables.text_rules import OTHER_RULES, Rules
from wgmap.protocol.shared_gateways import LINK_NETWORK, TenantBytes
from wgmap.wg.process import exists
from wgmap_agent.core.problems import Note
from wgmap_agent.host.desired import MAX_LINK_ROUTES
from wgmap_agent.host.firewall import connections, drops
from wgmap_agent.shared_gateway.addresses import link_of
from wgmap_agent.shared_gateway.firewall import machine_rules, tenant_elements
from wgmap_agent.shared_gateway.firewall.machine_rules import COUNTERS, Machine, Tenant
from wgmap_agent.shared_gateway.firewall.tenant_elements import counter_names

NAME = "wgmap_tenants"
MODULES = (
    "nf_tables, nft_chain_nat, nft_connlimit, nft_ct, nft_fib_inet, nft_limit, nft_masq,"
    " nft_numgen and nft_objref"
)
FOR_EXITS = Fraction(7, 8)  # of the machine's table of connections
NFT_TIMEOUT_S = 3.0  # of each of two attempts; changes of tenants wait meanwhile
NFT_TIMEOUT_PER_TENANT_S = 0.005  # in addition; about ten times what nft needs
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

    _timeouts_s = (NFT_TIMEOUT_S, NFT_TIMEOUT_S)

    def __init__(self) -> None:
        """Open the sockets. ``close`` leaves the table in place."""
        super().__init__(NAME, MODULES)
        self._lock = threading.RLock()
        # To compare a large table takes a second, so ``repair`` does that only after an event. The
        # event loop reads the events of ``keeper``, so this is a second subscription.
        self._tampering = self.resources.enter_context(closing(Keeper()))
        self._tampering.watch(NAME, own_ports=[self._reader.port])
        self._machine: Machine | None = None
        self._tenants: dict[int, Tenant] = {}  # by slot
        self._rules: str | None = None  # in the kernel; None if the whole table must be written
        self._epochs: dict[Tenant, str] = {}  # of the tenants in the kernel
        self._ended: dict[str, TenantBytes] = {}  # removed tenants' counters, until returned
        self._initial_state = ""  # declarations that are written with the rules, but not compared

    def fit(self, machine: Machine, tenants: Iterable[Tenant]) -> dict[str, TenantBytes]:
        """Make the nftables table serve exactly these tenants; return removed ones' last counters.

        It writes only what differs. The caller enables IPv4 forwarding.
        """
        with self._lock:
            self._change(dict.fromkeys(self._tenants) | {each.slot: each for each in tenants})
            return self.repair(machine)

    def change(self, tenants: Mapping[int, Tenant | None]) -> dict[str, TenantBytes]:
        """Give each of some slots a tenant, or none; return the removed tenants' last counters.

        Call it after a former tenant's link is gone, and before a new tenant's link is made.
        """
        with self._lock:
            self._change(tenants)
            return self.repair() if self._rules is None else self._take_ended()

    def repair(self, machine: Machine | None = None) -> dict[str, TenantBytes]:
        """Undo other programs' changes, and follow the machine's networks and a new ``machine``.

        Returns the last counters of removed tenants, by ID. It does nothing before ``fit``.
        """
        with self._lock:
            self._machine = machine or self._machine
            if self._machine is None:
                return {}
            rules = _render(self._machine)
            is_current = rules == self._rules
            self._rules = None  # An error below must not lose the event.
            is_suspect = self._tampering.is_repair_due()
            if not is_current or (is_suspect and self.read_rules() in (None, OTHER_RULES)):
                self._write_all(rules)
            self._rules = rules
            return self._take_ended()

    def read_counters(self) -> dict[str, TenantBytes]:
        """Return each tenant's traffic counters, in bytes of whole IP packets, by tenant ID."""
        values = defaultdict[tuple[str, str], dict[str, int]](dict)
        with self._lock:
            named = nftrules.read_bytes(self._reader, NAME)
        for name, value in named.items():
            match name.split("/"):
                case [counter, tenant_id, epoch] if counter in COUNTERS:
                    values[tenant_id, epoch][counter] = value
        # The table outlives an upgrade and a rollback, so it may lack a kind of counter, or have
        # one that another release has left behind. Every release has "other_out".
        return {
            tenant_id: TenantBytes(epoch, **counted)
            for (tenant_id, epoch), counted in values.items()
            if "other_out" in counted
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
        with self._lock:
            self._rules = None
            self.write_rules(None)

    def _change(self, tenants: Mapping[int, Tenant | None]) -> None:
        """Record the slots' tenants, and change their elements unless the table needs a repair."""
        for slot, new in tenants.items():
            old = self._tenants.pop(slot, None)
            if new:
                self._tenants[slot] = new
            if new != old and self._rules is not None:
                try:
                    self._replace_tenant(old, new)
                except NetworkError:  # Another program has changed the table.
                    self._rules = None

    def _replace_tenant(self, old: Tenant | None, new: Tenant | None) -> None:
        old_epoch = self._epochs.pop(old) if old else ""
        stays = old is not None and new is not None and old.id == new.id
        epoch = old_epoch if stays else _new_epoch()
        before = _encoded_elements(old, old_epoch)
        after = _encoded_elements(new, epoch)
        counters = counter_names(new.id, epoch).values() if new and not stays else ()
        self.change_static(before - after, after - before, counters)
        if new:
            self._epochs[new] = epoch
        if old and not stays:
            self._end_counters(old.id, old_epoch)

    def _write_all(self, rules: str) -> None:
        """Write the whole table. The counters that it has keep their epochs and their values."""
        found = self.read_counters()
        counters = {
            tenant: found.get(tenant.id) or TenantBytes(_new_epoch())
            for tenant in sorted(self._tenants.values())
        }
        unrecorded = _with_link(tenant for tenant in counters if tenant.id not in found)
        # An existing counter keeps its value. These values matter if a flush precedes the write.
        self._initial_state = machine_rules.unknown_sessions(unrecorded) + "".join(
            f"counter {name} {{ packets 0 bytes {getattr(counted, counter)} }}\n"
            for tenant, counted in counters.items()
            for counter, name in counter_names(tenant.id, counted.epoch).items()
        )
        self._epochs = {tenant: counted.epoch for tenant, counted in counters.items()}
        timeout_s = NFT_TIMEOUT_S + NFT_TIMEOUT_PER_TENANT_S * len(counters)
        self._timeouts_s = timeout_s, timeout_s
        self.write_rules(tenant_elements.declarations(self._epochs) + rules)
        for tenant_id in found.keys() - {tenant.id for tenant in counters}:
            # A recreated table has lost these counters, and then the earlier reading is the last.
            self._ended[tenant_id] = found[tenant_id]
            with suppress_errno(errno.ENOENT):
                self._end_counters(tenant_id, found[tenant_id].epoch)

    def _end_counters(self, tenant_id: str, epoch: str) -> None:
        """Keep the last values of a former tenant's counters, and delete them."""
        names = counter_names(tenant_id, epoch)
        values = {"other_out": nftrules.read_bytes_of(self._reader, NAME, names["other_out"])}
        for key in names.keys() - values.keys():
            with suppress_errno(errno.ENOENT):  # See ``read_counters``.
                values[key] = nftrules.read_bytes_of(self._reader, NAME, names[key])
        self._ended[tenant_id] = TenantBytes(epoch, **values)
        deletions = [nftrules.delete_counter(names[key]) for key in values]
        nftsets.commit(self._reader, {NAME: deletions})

    def _take_ended(self) -> dict[str, TenantBytes]:
        ended = self._ended
        self._ended = {}
        return ended

    def _replace_rules(self, text: str) -> None:
        super()._replace_rules(self._initial_state + text)

    def _recreate(self, text: str) -> None:
        """Recreate the table, which forgets all sessions, and let their data pass meanwhile."""
        linked = _with_link(self._tenants.values())
        super()._recreate(text + machine_rules.unknown_sessions(linked))


def _render(machine: Machine) -> str:
    """Return the table's rules for the machine's present networks and conntrack table."""
    connected = link_routes.read_connected(MAX_LINK_ROUTES, outside=IPv4Network(LINK_NETWORK))
    limits = connections.read_limits(FOR_EXITS, machine.shares.connections)
    return machine_rules.render(machine, connected, limits)


def _encoded_elements(tenant: Tenant | None, epoch: str) -> set[StaticElement]:
    elements = tenant_elements.elements_of(tenant, epoch) if tenant else ()
    return {element.encoded() for element in elements}


def _with_link(tenants: Iterable[Tenant]) -> list[Tenant]:
    """Return the tenants that may have WireGuard sessions."""
    return [tenant for tenant in tenants if exists(link_of(tenant.slot).name)]


def _new_epoch() -> str:
    return secrets.token_hex(8)
