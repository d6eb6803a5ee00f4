"""The size and the rates of the crowd in a scenario with ``fleet = true``."""

from wgmap.wg.userspace import MAX_PEERS

# The assumed behaviour of an average agent, here and in the sizing.
PEERS = 20  # to which it has a tunnel at any time
CONTACTS_PER_HOUR = 20
MOVES_PER_DAY = 2

HOSTS_PER_TENANT = 25  # A host can still have all its peers after a few revocations.
# When all servers return, each host costs the crowd about 1 ms within the same second, and the
# crowd may be 1 s late. It is one process, so further cores do not help it.
DEFAULT_HOSTS = 750
# Each server's wireguard-go has a peer for every host, and for the lab's agents and other clients.
MAX_HOSTS = MAX_PEERS - 2_000


def complete(given: dict[str, float]) -> dict[str, float]:
    """Return the given keys of ``[load]``, and a fleet's size and rates where they are missing.

    If only the hosts or only the tenants are given, the others follow them. ``tenants`` does not
    count the default tenant, which has its share of the hosts too.
    """
    by_tenants = HOSTS_PER_TENANT * (given["tenants"] + 1) if "tenants" in given else DEFAULT_HOSTS
    hosts = given.get("clients", by_tenants)
    defaults = {
        "clients": hosts,
        "tenants": max(1, hosts // HOSTS_PER_TENANT - 1),
        "peers": PEERS,
        "contacts_per_hour": CONTACTS_PER_HOUR,
        "moves_per_day": MOVES_PER_DAY,
    }
    return defaults | given
