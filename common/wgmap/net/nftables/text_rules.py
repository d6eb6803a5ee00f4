"""Writes, compares and repairs nftables rules that are given as text, with the program nft.

Any program can remove those rules, as with ``nft flush ruleset``. So the chains that restrict
access are copied into a *twin*: a second table that our netlink socket owns, and that no flush
removes. The twin disappears with our socket, and the table itself stays (see ``owner``).
A text that exceeds one datagram is written in several runs of nft (see ``text_stages``).
"""

import asyncio
import errno
import os
import re
import subprocess
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from wgmap.clock import now
from wgmap.errors import WgmapError
from wgmap.net.errors import NetworkError, suppress_errno
from wgmap.net.netlink import read_string
from wgmap.net.nftables import nftmaps, nftrules, nftsets, text_stages
from wgmap.net.nftables.chain_copies import copy_chains
from wgmap.net.nftables.nftmaps import StaticElement, TimedInterfaces
from wgmap.net.nftables.nftrules import Content
from wgmap.net.nftables.nftsets import Family
from wgmap.net.nftables.owner import ALTERNATE_SUFFIX, TableOwner, owned_name
from wgmap.net.nftables.text_stages import STAGED_SUFFIX

OTHER_RULES = "# not written by this process"
# nft usually takes milliseconds, so a run that hangs is soon replaced. But a small router that is
# booting, and loads kernel modules for the rules, may need far longer. Each attempt gets more time.
NFT_TIMEOUTS_S = (3.0, 12.0, 60.0)
OVERDUE_POLL_S = 0.25  # between two checks whether a running nft is overdue
MAX_WRITE_ATTEMPTS = 3  # The last one counts, because some hosts change other tables all the time.
_TWINNED = "# twinned:"  # a comment to nft
_STATIC = "# static"  # likewise
_STATIC_MAP = re.compile(
    rf"^(map|set) (\w+) {{ type ([^;]+); size (\d+);.* {_STATIC}$", re.MULTILINE
)
# The tables for which nft runs again after a timeout, each with its network namespace.
_overdue: dict["Rules", int] = {}


class NftError(NetworkError):
    """nft is missing, has refused the rules, or has not finished."""


class UnconfinedError(WgmapError):
    """A table cannot be written, so what it confines must end. ``keep`` does not retry after it."""


class NftUnfinishedError(NftError):
    """Every attempt to run nft timed out or was killed, so the rules may well be valid."""


def is_nft_overdue() -> bool:
    """Return whether nft runs again in this thread's network namespace, because it was too slow.

    Any thread of the process may be running it. Those of other namespaces serve other tenants.
    """
    return bool(_overdue) and _namespace() in tuple(_overdue.values())


async def while_overdue(write: asyncio.Task[None], check: Callable[[], Awaitable[None]]) -> None:
    """Await a task that runs nft, and call ``check`` again and again while that is overdue."""
    try:
        while not write.done():
            if is_nft_overdue():
                await check()
            await asyncio.wait([write], timeout=OVERDUE_POLL_S)
        await write
    finally:
        write.cancel()


def _namespace() -> int:
    return Path("/proc/thread-self/ns/net").stat().st_ino


def _deletion(table: str) -> str:
    """Return nft's commands that delete a table if it exists. ``table``: its family and name."""
    return f"table {table}\ndelete table {table}\n"


def _in_force(rules: Iterable[nftrules.ListedRule]) -> list[nftrules.ListedRule]:
    return [rule for rule in rules if not rule.chain.endswith(STAGED_SUFFIX)]


def _chains_of(rules: Iterable[nftrules.ListedRule]) -> set[str]:
    return {rule.chain for rule in rules}


def twinned(*chains: str) -> str:
    """Return the comment line that marks base chains for copying into the socket-owned twin table.

    It belongs in the text of an inet table. Packets traverse both copies, so these chains and their
    sets must be stateless.
    """
    return f"{_TWINNED} {' '.join(chains)}\n"


def static_map(name: str, types: str, size: int, elements: Iterable[str]) -> str:
    """Declare a named map of an inet table, whose elements are written and repaired with the rules.

    ``types`` and each of at most ``size`` elements have the form "KEY : VALUE". Without the
    value, this declares a set. ``Rules.change_static`` changes single elements.

    Use this instead of an anonymous map in a rule. Linux empties an anonymous map when the rule is
    replaced, so a packet that another CPU is still passing through the old rules matches nothing.
    """
    listed = ", ".join(elements)
    content = f"elements = {{ {listed} }}; " if listed else ""
    kind = "map" if ":" in types else "set"
    return f"{kind} {name} {{ type {types}; size {size}; {content}}} {_STATIC}\n"


class Rules(TableOwner):
    """The rules of one nftables table, written by running nft. Methods raise NetworkError."""

    _timeouts_s: tuple[float, ...] = NFT_TIMEOUTS_S  # of each attempt to run nft
    _transactions = 0  # that our runs of nft have committed
    # During a write to an intact table: the chains that have rules both before and after it.
    _staying: frozenset[str] | None = None

    def __init__(
        self,
        name: str,
        modules: str,
        family: Family = Family.INET,
        *,
        beside: TableOwner | None = None,
    ) -> None:
        """Open the netlink sockets for managing the nftables table ``name``, as ``TableOwner``.

        ``modules`` names the kernel modules that the rules need, for error messages.
        """
        super().__init__(name, beside=beside)
        self._modules = modules
        self._family = family
        self._table = f"{family.name.lower()} {name}"  # in nft's syntax
        # The last ``write_rules``: the kernel's encoding of the rules, and our text.
        self._written: tuple[list[nftrules.ListedRule], str] = [], ""
        self._timed: dict[TimedInterfaces, dict[str, float]] = {}  # the end of each element
        self._static: set[StaticElement] = (
            set()
        )  # the elements of its static maps, as changed since

    def read_rules(self) -> str | None:
        """Return the nft text that we last wrote, if the kernel's table still has those rules.

        Returns OTHER_RULES if the table differs, and None if it and its socket-owned copy are gone.
        """
        current = self._list_rules()
        if not current:
            return OTHER_RULES if self._has_twin else None  # Only a write removes the twin.
        written, text = self._written
        with suppress_errno(errno.ENOENT):  # The table was deleted meanwhile.
            is_dormant = nftrules.is_dormant(self._reader, self.name, self._family)
            is_intact = current == written and self._list_static_maps(text) == self._static
            return text if is_intact and not is_dormant else OTHER_RULES
        return None

    def is_in_place(self, chains: Collection[str] = ()) -> bool:
        """Return whether the kernel has the rules that we last wrote, even if they are outdated.

        Before our first write, those of a former process count if they include ``chains``. A table
        that cannot be read is not in place. Call this while another thread writes, if need be:
        nft may have committed rules whose encoding we do not know yet, so only chains count then.
        """
        # A write may begin or end meanwhile. It sets ``_written`` before it clears ``_staying``.
        before = self._staying, self._written
        try:
            current = _in_force(nftrules.list_rules(self._writer, self.name, self._family))
            if not current or nftrules.is_dormant(self._writer, self.name, self._family):
                return False
        except NetworkError:
            return False
        return any(
            current == written
            if written and staying is None
            else _chains_of(current) >= {*chains, *(staying or ())}
            for staying, (written, _) in (before, (self._staying, self._written))
        )

    def write_rules(self, text: str | None) -> None:
        """Replace the table's rules and static maps atomically; None removes the table.

        All other named sets and maps keep their elements.
        """
        if text is None:
            self._run_nft(_deletion(self._table) + _deletion(self._table + ALTERNATE_SUFFIX))
            self._write_twin(Content([], []))
            return
        written, _ = self._written
        former = set[tuple[bytes, bytes]]()
        if written and _in_force(self._list_rules()) == written:
            former = self._list_handles()
            self._staying = text_stages.filled_chains(text) & _chains_of(written)
        try:
            self._write_and_learn(text)
        except NftUnfinishedError:
            # nft may have committed, which leaves no former rule. Its rules then count as in
            # place, but as due for a repair.
            if self._staying and former.isdisjoint(self._list_handles()):
                current = _in_force(self._list_rules())
                if current != written and _chains_of(current) >= self._staying:
                    self._written = current, OTHER_RULES
            raise
        finally:
            self._staying = None

    def change_static(
        self,
        deleted: Collection[StaticElement],
        added: Collection[StaticElement],
        new_counters: Iterable[str] = (),
    ) -> None:
        """Change a few elements of the static maps in one transaction, without running nft.

        ``new_counters`` are created first. ``read_rules`` takes the change for part of the last
        text, and ``write_rules`` undoes it.
        """
        messages = [
            *map(nftrules.new_counter, new_counters),
            *(element.delete() for element in deleted),
            *(element.add() for element in added),
        ]
        nftsets.commit(self._reader, {self.name: messages})
        self._static.difference_update(deleted)
        self._static.update(added)

    def read_timed(self, timed: TimedInterfaces) -> dict[str, float]:
        """Return the seconds that each element of a set has left. ENOENT: The set is missing."""
        return timed.read(self._writer, self.name)

    def write_timed(self, timed: TimedInterfaces, timeouts_s: Mapping[str, float]) -> None:
        """Replace the elements of a set without running nft. It may precede the table's rules.

        ``write_rules`` adds them again, so that rules never meet a set that a flush has emptied.
        """
        self._timed = {timed: {name: now() + left_s for name, left_s in timeouts_s.items()}}
        messages = [nftrules.new_table(), *timed.replace(timeouts_s)]
        nftsets.commit(self._writer, {self.name: messages})

    def repair_rules(self, text: str | None) -> None:
        """Write these rules to the nftables table, unless it has them already."""
        if self.read_rules() != text:
            self.write_rules(text)

    def _write_and_learn(self, text: str) -> None:
        rules: list[nftrules.ListedRule] = []
        static: set[StaticElement] = set()
        twin: Content | None = None
        # We learn the kernel's encoding by listing the table, and another program's transaction
        # may come in between. Its change would then count as ours, and never be repaired.
        for _ in range(MAX_WRITE_ATTEMPTS):
            of_others = self._read_generation() - self._transactions
            self._replace_rules(text)
            rules = self._list_rules()
            static = self._list_static_maps(text)
            twin = self._copy_twinned(text, rules)
            if self._read_generation() - self._transactions == of_others:
                break
        if twin is not None:
            self._write_twin(twin)
        self._written = rules, text
        self._static = static

    def _replace_rules(self, text: str) -> None:
        table = self._table
        # nft flushes only a table or map that exists, so each is declared first.
        flushes = ""
        for kind, name, types, size in _STATIC_MAP.findall(text):
            named_map = f"{kind} {table} {name}"
            if self._has_other_size(name, int(size)):
                flushes += f"delete {named_map}\n"  # Older kernels cannot resize it.
            else:
                flushes += f"add {named_map} {{ type {types}; size {size}; }}\nflush {named_map}\n"
        script = f"table {table}\nflush table {table}\n{flushes}{self._whole(table, text)}"

        def write() -> None:
            if not self._run_if_it_fits(script + _deletion(table + ALTERNATE_SUFFIX)):
                self._write_in_stages(table, text, table + ALTERNATE_SUFFIX, flushes)

        # One failure may be a lack of memory, and must not cost the sets' elements.
        try:
            write()
        except NftUnfinishedError:
            raise  # It has had all its attempts.
        except NetworkError:
            pass
        else:
            return
        try:
            write()
        except NetworkError as error:
            if error.errno != errno.EINVAL:
                raise
            # A chain or set of ours may exist with another definition. The agent forwards the
            # packets of established tunnels until it has restored the elements.
            self._recreate(text)

    def _has_other_size(self, name: str, size: int) -> bool:
        with suppress_errno(errno.ENOENT):
            return nftsets.read_size(self._reader, self.name, name) != size
        return False

    def _recreate(self, text: str) -> None:
        """Replace the table with a new one, whose sets are empty."""
        table = self._table
        interim = table + ALTERNATE_SUFFIX
        if self._run_if_it_fits(_deletion(table) + _deletion(interim) + self._whole(table, text)):
            return
        # The name is free only while another table filters. A killed process may have left that.
        if any(hook for _, hook, *_ in nftrules.list_chains(self._reader, self.name, self._family)):
            self._run_nft(_deletion(interim))
            self._write_in_stages(interim, text, table)
        self._run_nft(_deletion(table))
        self._write_in_stages(table, text, interim)

    def _whole(self, table: str, text: str) -> str:
        return f"table {table} {{\n{text}\n}}\n{self._add_timed(table, text)}"

    def _write_in_stages(self, table: str, text: str, replaced: str, flushes: str = "") -> None:
        """Write a large text to a table, and delete the table ``replaced`` as it comes into force.

        ``flushes`` are the commands that empty the static maps.
        """
        _, name = table.split()
        chains = nftrules.list_chains(self._reader, name, self._family)
        former = [read_string(chain_name or b"") for chain_name, *_ in chains]
        # The elements of static maps are part of the rules, so they wait for the switch.
        static = "\n".join(match[0] for match in _STATIC_MAP.finditer(text))
        without_elements = _STATIC_MAP.sub(r"\1 \2 { type \3; size \4; }", text)
        preparation, switch = text_stages.divide(table, without_elements, former)
        self._run_in_parts(table, preparation)
        elements = f"{flushes}table {table} {{\n{static}\n}}\n{self._add_timed(table, text)}"
        self._run_nft(elements + switch + _deletion(replaced))

    def _run_in_parts(self, table: str, scripts: Sequence[str]) -> None:
        """Run scripts for a table in their order, halving the list until each part fits."""
        # The kernel counts no transaction that changes nothing, but ``_transactions`` does.
        marker = f"chain {table} transaction{STAGED_SUFFIX}"
        script = f"table {table}\nadd {marker}\ndelete {marker}\n{''.join(scripts)}"
        if len(scripts) <= 1:
            self._run_nft(script)
        elif not self._run_if_it_fits(script):
            middle = len(scripts) // 2
            self._run_in_parts(table, scripts[:middle])
            self._run_in_parts(table, scripts[middle:])

    def _run_if_it_fits(self, script: str) -> bool:
        """Run a script; return False, with nothing changed, if it exceeds nft's send buffer."""
        with suppress_errno(errno.EMSGSIZE):
            self._run_nft(script)
            return True
        return False

    def _add_timed(self, table: str, text: str) -> str:
        """Return nft's commands that add the elements of ``write_timed`` to the text's sets."""
        commands = ""
        for timed, ends in self._timed.items():
            for name, end in ends.items():
                left_s = int(end - now())
                if left_s > 0 and timed.declaration in text:
                    element = '"{}" timeout {}m{}s'.format(name, *divmod(left_s, 60))
                    commands += f"add element {table} {timed.name} {{ {element} }}\n"
        return commands

    def _copy_twinned(self, text: str, rules: list[nftrules.ListedRule]) -> Content | None:
        """Return netlink messages that copy the marked chains into the table's flush-proof copy.

        Returns None if another program has deleted the table since we wrote it.
        """
        names, _, _ = text.partition(_TWINNED)[2].partition("\n")
        chains = sorted(_chains_of(rules).intersection(names.split()))
        with suppress_errno(errno.ENOENT):
            return copy_chains(self._reader, self.name, rules, chains) if rules else None
        return None

    def _write_twin(self, content: Content) -> None:
        """Replace the socket-owned twin, or remove it if it is to have no base chains."""
        if not content.hooks:
            if self._has_twin:
                self._remove_twin(self._reader, {})
            return
        in_force = None
        for name in self._names:
            if self._has_twin and owned_name(name) == self.owned_name:
                in_force = name
            elif not self._free_twin_name(owned_name(name)):
                return
        self._switch_to(self._reader, content, in_force=in_force)

    def _free_twin_name(self, name: str) -> bool:
        """Delete the table of that name, if any; return False if the kernel has no owned tables."""
        try:
            nftsets.commit(self._reader, {name: nftrules.delete_table(is_owned=True)})
        except NetworkError as error:
            if error.errno == errno.EINVAL:  # Linux before 5.13
                return False
            if error.errno != errno.EOPNOTSUPP:
                raise
            # A saved ruleset has brought back a table of that name without an owner.
            nftsets.commit(self._reader, {name: nftrules.delete_table()})
        return True

    def _read_generation(self) -> int:
        try:
            return nftsets.read_generation(self._reader)
        except NetworkError as error:
            raise NetworkError("the kernel module nf_tables", error.errno) from error

    def _list_rules(self) -> list[nftrules.ListedRule]:
        try:
            return list(nftrules.list_rules(self._reader, self.name, self._family))
        except NetworkError as error:
            raise NetworkError("rules of the kernel module nf_tables", error.errno) from error

    def _list_handles(self) -> set[tuple[bytes, bytes]]:
        with suppress_errno(errno.ENOENT):
            return nftrules.list_rule_handles(self._reader, self.name, self._family)
        return set()

    def _list_static_maps(self, text: str) -> set[StaticElement]:
        """Return the kernel's elements of each static map that ``text`` declares, if it exists."""
        elements = set[StaticElement]()
        for _, name, _, _ in _STATIC_MAP.findall(text):
            with suppress_errno(errno.ENOENT):
                elements.update(nftmaps.list_static(self._reader, self.name, name))
        return elements

    def _run_nft(self, script: str) -> None:
        """Run an idempotent script, and repeat it whenever nft is too slow or is killed."""
        *earlier_timeouts_s, last_timeout_s = self._timeouts_s
        try:
            for timeout_s in earlier_timeouts_s:
                try:
                    return self._run_nft_once(script, timeout_s)
                except NftUnfinishedError as error:
                    if error.errno == errno.ETIMEDOUT:
                        _overdue[self] = _namespace()
            return self._run_nft_once(script, last_timeout_s)
        finally:
            _overdue.pop(self, None)

    def _run_nft_once(self, script: str, timeout_s: float) -> None:
        try:
            run = partial(subprocess.run, capture_output=True, text=True, timeout=timeout_s)
            result = run(["nft", "-f", "-"], input=script)
        except OSError as error:
            raise NftError("nft, of the package nftables", error.errno or errno.EIO) from error
        except subprocess.TimeoutExpired as error:
            reason = f"nft did not finish in {timeout_s:g} s"
            raise NftUnfinishedError(reason, errno.ETIMEDOUT) from error
        if result.returncode < 0:
            reason = f"nft was killed by signal {-result.returncode}, perhaps for lack of memory"
            raise NftUnfinishedError(reason, errno.EINTR)
        if result.returncode:
            reason, _, _ = result.stderr.partition("\n")
            if os.strerror(errno.EMSGSIZE) in reason:
                limits = "net.core.wmem_default and wmem_max"
                raise NftError(f"nft needs a larger buffer than {limits} allow", errno.EMSGSIZE)
            modules = f"which needs the kernel modules {self._modules}"
            raise NftError(f"nft, {modules}: {reason}", errno.EINVAL)
        self._transactions += 1


class WholeTable(Rules):
    """An nftables table without set elements to preserve, which a repair recreates entirely."""

    _written_chains: list[list[bytes | None]] | None = None

    def read_rules(self) -> str | None:
        """Return the nft text that we last wrote, if the table's rules and chains are unchanged.

        Returns OTHER_RULES if they differ, even by an empty chain or a chain's default policy, and
        None if the table and its socket-owned copy are gone.
        """
        text = super().read_rules()
        return text if text is None or self._list_chains() == self._written_chains else OTHER_RULES

    def _replace_rules(self, text: str) -> None:
        self._recreate(text)
        self._written_chains = self._list_chains()

    def _list_chains(self) -> list[list[bytes | None]]:
        return list(nftrules.list_chains(self._reader, self.name, self._family))
