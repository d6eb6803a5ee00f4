"""The access list: the grants of each peer's prefixes, which the host's filter enforces (ADR 25).

Only an authoritative record gives a right. A peer can choose the server that notifies us, even one
that is cut off and has an old policy, so any other record can only take rights away.
"""

from collections import abc
from dataclasses import replace

from wgmap.addresses import IPNetwork
from wgmap.protocol.grants import EVERYTHING, NOTHING, common_grants
from wgmap_agent.core.types import Mapping, Saved

REPLIES = "*,reply"  # all that the Internet may do. The exit enforces what we may open there.


def grants_of(mapping: Mapping, prefix: IPNetwork) -> str:
    """Return the grants of one of a peer's prefixes."""
    return EVERYTHING if mapping.grants is None else mapping.grants.get(prefix, NOTHING)


def narrowed(mapping: Mapping, limits: abc.Mapping[IPNetwork, str]) -> Mapping:
    """Return a mapping with only those of its grants that ``limits`` has too."""
    grants = {
        prefix: common_grants(grants_of(mapping, prefix), limits.get(prefix, NOTHING))
        for prefix in mapping.prefixes
    }
    return replace(mapping, grants={prefix: text for prefix, text in grants.items() if text})


def gives_more(mapping: Mapping, other: Mapping) -> bool:
    """Return whether a mapping may have a prefix, a grant or a role that another one lacks."""
    if mapping.is_exit and not other.is_exit:
        return True
    for prefix in mapping.prefixes:
        grants = grants_of(mapping, prefix)
        if (
            prefix not in other.prefixes
            or common_grants(grants, grants_of(other, prefix)) != grants
        ):
            return True
    return False


class AccessList:
    """Follows the mappings of all tunnels, and collects the changes for the host."""

    def __init__(self, saved: Saved, internet: abc.Iterable[IPNetwork] = ()) -> None:
        """``internet`` has the prefixes that this host reaches through an exit node."""
        self._saved = saved
        self._grants = dict.fromkeys(internet, REPLIES)
        self._restricted_peers = 0
        self._changed: set[IPNetwork] = set()

    @property
    def is_enforced(self) -> bool:
        """Whether the host needs a filter. A record may tell of a policy before the assignment."""
        return self._saved.has_policy or self._restricted_peers > 0

    @property
    def grants(self) -> abc.Mapping[IPNetwork, str]:
        """The grants of all prefixes that have a tunnel. Any other source has none."""
        return self._grants

    def add(self, mapping: Mapping) -> None:
        """Add the prefixes of a tunnel, which no other tunnel has."""
        self._restricted_peers += mapping.grants is not None
        for prefix in mapping.prefixes:
            self._grants[prefix] = grants_of(mapping, prefix)
            self._changed.add(prefix)

    def remove(self, mapping: Mapping) -> None:
        """Remove the prefixes of a mapping that was added."""
        self._restricted_peers -= mapping.grants is not None
        for prefix in mapping.prefixes:
            del self._grants[prefix]
            self._changed.add(prefix)

    def take_changed(self) -> set[IPNetwork]:
        """Return and clear the prefixes whose entries in ``grants`` may have changed."""
        changed = self._changed
        self._changed = set()
        return changed

    def trusted(self, mapping: Mapping, held: Mapping | None) -> Mapping:
        """Return a mapping with the rights that may be believed. ``held`` is its tunnel's."""
        if mapping.confirmed is None and held is not None:  # Only the quorum changes a role.
            mapping = replace(mapping, is_exit=held.is_exit)
        if mapping.confirmed is not None or (mapping.grants is None and not self.is_enforced):
            return mapping
        if held is None:
            return replace(mapping, grants={})
        grants = {prefix: grants_of(held, prefix) for prefix in held.prefixes}
        for prefix in grants.keys() & mapping.prefixes.keys():
            grants[prefix] = common_grants(grants[prefix], grants_of(mapping, prefix))
        return replace(mapping, grants={prefix: text for prefix, text in grants.items() if text})
