"""Copies chains written by nft into a table that our netlink socket owns (NFT_TABLE_F_OWNER).

nft cannot write into such a table, so the kernel's own encoding is sent back to it. Of a set, only
the elements at that moment are copied, and its key must not be a concatenation. The kernel refuses
its own encoding of a statement that changes a TCP option. The numbers are the attributes
NFTA_CHAIN_*, NFTA_SET_* and NFTA_<EXPRESSION>_* of nf_tables.h.

A copy comes right after its original at the hook, and omits the rules that only record packets.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from wgmap.net.netlink import NLA_F_NESTED, Netlink, attribute, iter_attributes, nested
from wgmap.net.nftables.nftmaps import MAX_ELEMENTS
from wgmap.net.nftables.nftrules import CHAIN_FIELDS, Fields, ListedRule, encode, new_rule
from wgmap.net.nftables.nftsets import NEW_ELEMENTS, NEW_SET, Message, get, list_elements

_NEW_CHAIN = 3  # types of messages
_GET_CHAIN = 4
_GET_SET = 10
_SET_FIELDS = 2, 3, 4, 5, 13  # name, flags, key type, key length, notes for nft
_HOOK = 4
_SET_ID = 10
_ELEMENTS = 3


def copy_chains(
    connection: Netlink, table: str, rules: Iterable[ListedRule], first_chains: Collection[str]
) -> list[Message]:
    """Return netlink messages that copy some nftables chains, with all chains and sets they use.

    ``rules`` are those of the whole table. Raises NetworkError, with ENOENT if the table is gone.
    """
    by_chain = defaultdict[str, list[ListedRule]](list)
    for rule in rules:
        if not _only_records(rule):
            by_chain[rule.chain].append(rule)
    chains = list(first_chains)
    sets: list[str] = []
    for chain in chains:  # The list grows meanwhile.
        for rule in by_chain[chain]:
            chains += [name for name in _names(rule, "immediate", 2, 2, 2) if name not in chains]
            sets += [name for name in _names(rule, "lookup", 1) if name not in sets]
    messages = [_copy_chain(connection, table, chain) for chain in chains]
    for number, name in enumerate(sets, 1):
        messages += _copy_set(connection, table, name, number)
    return messages + [new_rule(*rule) for chain in chains for rule in by_chain[chain]]


def _only_records(rule: ListedRule) -> bool:
    """Return whether a rule ends with adding to a named counter or a set, and so has no verdict."""
    kinds = [nested(expression, 1) for _, expression in iter_attributes(rule.expressions)]
    return bool(kinds) and kinds[-1] in {b"objref\0", b"dynset\0"}


def _names(rule: ListedRule, kind: str, *path: int) -> Iterator[str]:
    """Yield the chain or set names at an attribute path in a rule's expressions of one kind."""
    for _, expression in iter_attributes(rule.expressions):
        is_of_kind = nested(expression, 1) == f"{kind}\0".encode()
        if is_of_kind and (name := nested(expression, 2, *path)):
            yield name.removesuffix(b"\0").decode()


def _copy_chain(connection: Netlink, table: str, name: str) -> Message:
    found = get(connection, _GET_CHAIN, table, encode({3: name}))
    fields: Fields = {key: found[key] for key in CHAIN_FIELDS if key in found}
    if hook := found.get(_HOOK):
        priority = int.from_bytes(nested(hook, 2), signed=True)
        fields[_HOOK] = {1: nested(hook, 1), 2: priority + 1}
    return Message(_NEW_CHAIN, encode(fields))


def _copy_set(connection: Netlink, table: str, name: str, number: int) -> Iterator[Message]:
    selector = encode({2: name})
    found = get(connection, _GET_SET, table, selector)
    fields: Fields = {key: found[key] for key in _SET_FIELDS if key in found}
    yield Message(NEW_SET, encode(fields | {_SET_ID: number}))
    elements = list(list_elements(connection, table, name))
    for start in range(0, len(elements), MAX_ELEMENTS):
        batch = elements[start : start + MAX_ELEMENTS]
        encoded = b"".join(attribute(1 | NLA_F_NESTED, element) for element in batch)
        yield Message(NEW_ELEMENTS, selector + attribute(_ELEMENTS | NLA_F_NESTED, encoded))
