"""The simulated kernel state that the agent configures, and that routes a host's packets."""

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap_agent.core.types import SET_KINDS, Interface, Kind, RouteEntry, State, StateChange

KINDS = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.ROUTE, *SET_KINDS))  # all it holds
TUNNEL_MTU = 1420


def base_state(overlay: IPNetwork, eid: IPAddress) -> State:
    """Return the state that a host needs whatever tunnels are up, as ``host.desired`` does."""
    state: State = {(Kind.ROUTE, overlay): RouteEntry(Interface.DATA, eid)}
    for interface in (Interface.TUN, Interface.DATA):
        state[Kind.LINK, interface] = TUNNEL_MTU
    state[Kind.ADDRESS, (Interface.DATA, host_prefix(eid))] = True
    return state


class Kernel:
    """Links, addresses, routes and sets. They outlive the agent, but not a reboot."""

    def __init__(self) -> None:
        self.state = State()
        self._routes: dict[IPNetwork, RouteEntry] = {}
        self.up_prefixes: set[IPNetwork] = set()  # Their packets go to WireGuard, not the agent.

    def apply(self, change: StateChange) -> None:
        if change.new is None:
            del self.state[change.kind, change.name]
        else:
            self.state[change.kind, change.name] = change.new
        if isinstance(change.new, RouteEntry):
            self._routes[change.name] = change.new
        elif change.kind is Kind.ROUTE:
            del self._routes[change.name]
        elif change.kind is Kind.UP:
            (self.up_prefixes.add if change.new else self.up_prefixes.remove)(change.name)

    def interface_for(self, destination: IPAddress) -> Interface | None:
        """Return the interface that gets a packet after the redirect; None if there is no route."""
        if self._route(destination) is None:
            return None
        is_up = any(destination in prefix for prefix in self.up_prefixes)
        return Interface.DATA if is_up else Interface.TUN

    def is_blocked(self, destination: IPAddress) -> bool:
        """Return whether packets to a relay address are dropped."""
        return (Kind.BLOCKED, host_prefix(destination)) in self.state

    def mtu_for(self, destination: IPAddress) -> int:
        """Return the size of the largest packet that an application can send to an address."""
        route = self._route(destination)
        return route.mtu if route and route.mtu else TUNNEL_MTU

    def _route(self, destination: IPAddress) -> RouteEntry | None:
        prefixes = [prefix for prefix in self._routes if destination in prefix]
        if not prefixes:
            return None
        return self._routes[max(prefixes, key=lambda prefix: prefix.prefixlen)]
