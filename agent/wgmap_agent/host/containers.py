"""Source NAT for the host's containers: a table of nftables, on hosts that have their bridges.

Linux forgets a masqueraded connection when it leaves by another interface, and ours move between
the TUN and the data interface. A translation to a fixed address survives that, so ours comes first
(docs/adr/0014-containers.md).
"""

import errno
import re
import subprocess
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from functools import partial

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import rtnetlink as rtnl
from wgmap.net.errors import NetworkError
from wgmap.net.rtnetlink import NETLINK_NETFILTER, NFTABLES_GROUP

OTHER_RULES = "# not written by this agent"
NFT_S = 3.0  # a run of nft takes milliseconds

_PLAIN = re.compile("[A-Za-z0-9_.=+-]+")  # names of interfaces that nft takes literally
_GETRULE, _RULE_TABLE = 10 << 8 | 7, 1  # linux/netfilter/nf_tables.h
_INET = bytes((1, 0, 0, 0))  # nfgenmsg; in an answer it counts the changes of all tables


def rules(
    bridges: Iterable[str],
    outputs: Iterable[str],
    sources: Iterable[IPAddress],
    own: Collection[IPNetwork],
) -> str:
    """Return the rules that translate to ``sources``, one of each family; "" where none is needed.

    Addresses in ``own`` are left alone: peers accept them as they are.
    """
    inputs = sorted(filter(_PLAIN.fullmatch, bridges))
    if not inputs:
        return ""
    passing = f"iifname {_set(inputs)} oifname {_set(outputs)}"
    lines = []
    for source in sources:
        family = "ip" if source.version == 4 else "ip6"
        kept = ", ".join(str(one) for one in own if one.version == source.version)
        lines.append(f"{passing} {family} saddr != {{ {kept} }} snat {family} to {source}\n")
    return "".join(lines)


def _set(names: Iterable[str]) -> str:
    return "{ " + ", ".join(f'"{name}"' for name in names) + " }"


def table_name(tun: str) -> str:
    """Return the name of the table of the agent with this TUN."""
    return "wgmap_" + re.sub("[=+]", "_", tun)  # nft takes neither in a name


class Table:
    """Our table in the calling thread's network namespace; nft runs only to change it."""

    def __init__(self, tun: str) -> None:
        """Listen to changes; ``tun``: the name by which the agents of one host differ."""
        self.name = table_name(tun)
        self._written: tuple[list[bytes], str] = [], ""  # as the kernel has it, and as we wrote it
        try:
            self.events = [rtnl.listen(NETLINK_NETFILTER, NFTABLES_GROUP)]
        except OSError:  # a kernel without netfilter
            self.events = []

    def read(self) -> str | None:
        """Return the rules that ``write`` got, or ``OTHER_RULES``; None: there are none."""
        found, (written, text) = self._dump(), self._written
        return (text if found == written else OTHER_RULES) if found else None

    def write(self, text: str | None) -> None:
        """Replace the rules in one transaction; None removes the table. Raises NetworkError."""
        table = f"table inet {self.name}"
        script = f"{table}\ndelete {table}\n"
        if text:
            hook = "type nat hook postrouting priority srcnat - 10"
            script += f"{table} {{\nchain containers {{\n{hook}\n{text}}}\n}}\n"
        try:
            run = partial(subprocess.run, capture_output=True, text=True, timeout=NFT_S)
            done = run(["nft", "-f", "-"], input=script)
        except OSError as error:
            raise NetworkError("nft, of the package nftables", error.errno or errno.EIO) from error
        except subprocess.TimeoutExpired as error:
            raise NetworkError("nft", errno.ETIMEDOUT) from error
        if done.returncode:
            reason, _, _ = done.stderr.partition("\n")
            raise NetworkError(f"nft: {reason}", errno.EINVAL)
        self._written = self._dump(), text or ""

    def _dump(self) -> list[bytes]:
        body = _INET + rtnl.attribute(_RULE_TABLE, f"{self.name}\0".encode())
        with suppress(OSError, NetworkError), closing(rtnl.Netlink(NETLINK_NETFILTER)) as netlink:
            found = netlink.ask(partial(rtnl.message, _GETRULE, rtnl.NLM_F_DUMP, body))
            return [one[len(_INET) :] for one in found]
        return []  # a kernel without nftables
