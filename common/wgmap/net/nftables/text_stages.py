"""Divides a table's nft text into scripts that each fit a datagram, of which the last one switches.

nft sends a script as one datagram. In a user namespace it gets a buffer of net.core.wmem_default,
or in later versions twice wmem_max. A gateway has rules for each prefix length of its sites, and
exceeds that with about 15 lengths.

The table's sets must keep their elements, so the new rules are staged in the same table. Each
regular chain NAME is written as NAME_staged, which no packet reaches. The switch then deletes the
former chains, fills the base chains with jumps to the staged ones, and renames those. After a
failure or a kill, the former rules are still in force.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

STAGED_SUFFIX = "_staged"
_CHAIN = re.compile(r"^chain (\S+) \{\n(.*?)^\}$", re.MULTILINE | re.DOTALL)  # of ``syntax.chain``
_HOOK = re.compile(r"^type \w+ hook ", re.MULTILINE)
_RULE = re.compile(r'^(?!type \w+ hook |comment "|#).+$', re.MULTILINE)
_JUMP = re.compile(r"\b(jump|goto) (\w+)")


class Stages(NamedTuple):
    """The commands that replace a table's rules."""

    preparation: list[str]  # idempotent scripts; neighbours can be joined into one
    switch: str


def filled_chains(text: str) -> frozenset[str]:
    """Return the names of the chains to which a table's text gives rules."""
    return frozenset(name for name, lines in _CHAIN.findall(text) if _RULE.search(lines))


def divide(table: str, text: str, former_chains: Iterable[str]) -> Stages:
    """Return the commands that give a table the chains and declarations of ``text``.

    ``table`` is its family and name, as in "inet wgmap". ``former_chains`` are those that it has.
    Each declaration outside a chain has one line, and takes effect before the switch.
    """
    chains: dict[str, str] = dict(_CHAIN.findall(text))
    regular = [name for name, rules in chains.items() if not _HOOK.search(rules)]

    def staged_jump(jump: re.Match[str]) -> str:
        return jump[0] + STAGED_SUFFIX if jump[2] in regular else jump[0]

    def fill(name: str, source: str) -> str:
        rules = _JUMP.sub(staged_jump, chains[source])
        return f"table {table} {{\nchain {name} {{\n{rules}}}\n}}\n"

    declarations = filter(None, _CHAIN.sub("", text).splitlines())
    preparation = [f"table {table} {{\n{line}\n}}\n" for line in declarations]
    preparation += [f"add chain {table} {name}{STAGED_SUFFIX}\n" for name in regular]
    for name in regular:
        staged = name + STAGED_SUFFIX
        preparation.append(f"flush chain {table} {staged}\n{fill(staged, name)}")

    former = set(former_chains).difference(name + STAGED_SUFFIX for name in regular)
    switch = (
        *(f"flush chain {table} {name}\n" for name in sorted(former)),
        *(f"delete chain {table} {name}\n" for name in regular if name in former),
        *(fill(name, name) for name in chains if name not in regular),
        *(f"rename chain {table} {name}{STAGED_SUFFIX} {name}\n" for name in regular),
    )
    return Stages(preparation, "".join(switch))
