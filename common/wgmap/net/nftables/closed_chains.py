"""Finds a firewall's default-deny forward chain that has no rule for a given interface.

This sees the tables of nft and of iptables-nft.
"""

from collections import defaultdict

from wgmap.net import netfilter as nf
from wgmap.net.netlink import Netlink, iter_attributes, nested, read_string
from wgmap.net.nftables.nftrules import Hook, list_rules
from wgmap.net.nftables.nftsets import Family, dump

_DROP = nf.Decision.DROP.to_bytes(4)
_JUMP_TARGET = nf.Expr.DATA, nf.Immediate.DATA, nf.Data.VERDICT, nf.Verdict.CHAIN  # a path


def find(connection: Netlink, interface: str) -> str | None:
    """Return family, table and name of a default-deny forward chain that omits an interface.

    Raises NetworkError.
    """
    for family in (Family.INET, Family.IP, Family.IP6):
        for reply in dump(connection, nf.Msg.GETCHAIN, "", family=family):
            if int.from_bytes(nested(reply, nf.Chain.HOOK, nf.ChainHook.HOOKNUM)) != Hook.FORWARD:
                continue
            table = read_string(nested(reply, nf.Chain.TABLE))
            name = read_string(nested(reply, nf.Chain.NAME))
            rules = defaultdict[str, list[bytes]](list)
            for rule in list_rules(connection, table, family):
                rules[rule.chain].append(rule.expressions)
            denies = nested(reply, nf.Chain.POLICY) == _DROP or any(map(_rejects_all, rules[name]))
            if denies and not _mentions(rules, name, interface):
                return f"{family.name.lower()} {table} {name}"
    return None


def _rejects_all(rule: bytes) -> bool:
    kinds = {_kind(expression) for _, expression in iter_attributes(rule)}
    return kinds - {"counter", "log"} == {"reject"}


def _mentions(rules: defaultdict[str, list[bytes]], first_chain: str, interface: str) -> bool:
    """Return whether a rule of a chain, or of a chain that it jumps to, names the interface."""
    chains = [first_chain]
    for chain in chains:  # The list grows meanwhile.
        for rule in rules[chain]:
            if interface.encode() in rule:
                return True
            expressions = (expression for _, expression in iter_attributes(rule))
            verdicts = (each for each in expressions if _kind(each) == "immediate")
            targets = {read_string(nested(verdict, *_JUMP_TARGET)) for verdict in verdicts}
            chains += targets.difference(chains)
    return False


def _kind(expression: bytes) -> str:
    return read_string(nested(expression, nf.Expr.NAME))
