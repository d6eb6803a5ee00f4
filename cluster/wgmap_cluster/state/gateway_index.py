"""The index of ``State`` that leads from a shared gateway to its tenants and tokens."""

from collections import defaultdict

from wgmap.identifiers import TenantId
from wgmap_cluster.state.rows import Tenant, Token


class GatewayIndex:
    """The tenants and tokens that refer to each shared gateway, by the gateway's name."""

    def __init__(self) -> None:
        """Create an empty index."""
        self.slots = defaultdict[str, dict[int, TenantId]](dict)  # the numbers of tenants, by slot
        self.chosen_by = defaultdict[str, set[TenantId]](
            set
        )  # tenants, which need not be placed yet
        self.tokens = defaultdict[str, set[str]](set)

    def replace(self, old: Tenant | Token | None, new: Tenant | Token | None) -> None:
        """Update the index for a row that replaces another. Either may be None."""
        if isinstance(old, Tenant):
            self.chosen_by[old.gateway].discard(old.number)
            if old.placement:
                self.slots[old.placement.gateway].pop(old.placement.slot, None)
        elif old is not None and old.gateway:
            self.tokens[old.gateway].discard(old.name)
        if isinstance(new, Tenant):
            self.chosen_by[new.gateway].add(new.number)
            if new.placement:
                self.slots[new.placement.gateway][new.placement.slot] = new.number
        elif new is not None and new.gateway:
            self.tokens[new.gateway].add(new.name)
