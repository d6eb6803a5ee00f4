"""Rules that follow a configuration. They are text, which the program nft writes."""

import errno
import subprocess
from functools import partial

from wgmap.net.errors import NetworkError, suppress_errno
from wgmap.net.netlink import Netlink
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.nftsets import Family

OTHER_RULES = "# not written by this process"
NFT_TIMEOUT_S = 3.0  # a run of nft takes milliseconds
MAX_WRITE_ATTEMPTS = 3  # The last one counts, because some hosts change other tables all the time.


class Rules:
    """The rules of a table. The program nft writes them. Methods raise NetworkError."""

    def __init__(
        self, name: str, reader: Netlink, modules: str, family: Family = Family.INET
    ) -> None:
        """``modules`` names the kernel modules that the rules need, for errors."""
        self.name = name
        self._reader = reader
        self._modules = modules
        self._family = family
        self._table = f"table {family.name.lower()} {name}"  # in nft's syntax
        # The last ``write_rules``: the kernel's encoding of the rules, and our text.
        self._written: tuple[list[nftrules.ListedRule], str] = [], ""

    def read_rules(self) -> str | None:
        """Return the text of the last ``write_rules``, OTHER_RULES if they differ, or None."""
        current = self._list_rules()
        if not current:
            return None
        written, text = self._written
        with suppress_errno(errno.ENOENT):  # The table was deleted meanwhile.
            is_dormant = nftrules.is_dormant(self._reader, self.name, self._family)
            return text if current == written and not is_dormant else OTHER_RULES
        return None

    def write_rules(self, text: str | None) -> None:
        """Replace all rules in one transaction, and keep the elements; None removes the table."""
        if text is None:
            self._run_nft(f"{self._table}\ndelete {self._table}\n")
            return
        # We learn the kernel's encoding by listing the table, and another program's transaction
        # may come in between. Its change would then count as ours, and never be repaired.
        for _ in range(MAX_WRITE_ATTEMPTS):
            generation = self._read_generation()
            self._replace_rules(text)
            self._written = self._list_rules(), text
            if self._read_generation() == generation + 1:
                break

    def repair_rules(self, text: str | None) -> None:
        """Call ``write_rules``, unless the table has these rules already."""
        if self.read_rules() != text:
            self.write_rules(text)

    def _replace_rules(self, text: str) -> None:
        table = self._table
        definition = f"{table} {{\n{text}\n}}\n"
        try:
            self._run_nft(f"{table}\nflush {table}\n{definition}")
        except NetworkError:
            # A chain or set of ours may exist with another definition. The agent forwards the
            # packets of established tunnels until it has restored the elements.
            self._run_nft(f"{table}\ndelete {table}\n{definition}")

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

    def _run_nft(self, script: str) -> None:
        try:
            run = partial(subprocess.run, capture_output=True, text=True, timeout=NFT_TIMEOUT_S)
            result = run(["nft", "-f", "-"], input=script)
        except OSError as error:
            raise NetworkError("nft, of the package nftables", error.errno or errno.EIO) from error
        except subprocess.TimeoutExpired as error:
            raise NetworkError("nft", errno.ETIMEDOUT) from error
        if result.returncode:
            reason, _, _ = result.stderr.partition("\n")
            modules = f"which needs the kernel modules {self._modules}"
            raise NetworkError(f"nft, {modules}: {reason}", errno.EINVAL)
