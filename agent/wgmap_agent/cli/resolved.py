"""``wgmap-agent use-names``: points systemd-resolved at the agent's DNS server.

Only the names of peers and the reverse zones of the overlay are sent to the agent. Without
``default-route no``, systemd-resolved would send it every other name too, and use whichever answer
arrives first. /etc/resolv.conf is never changed.
"""

import math
import subprocess
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from wgmap.addresses import IPNetwork
from wgmap.errors import UnavailableError
from wgmap_agent.config import load
from wgmap_agent.host.dns import LISTEN

MAX_DOMAINS = 256  # systemd-resolved's limit for one interface
TIMEOUT_S = 10.0
_BITS_PER_LABEL = {4: 8, 6: 4}  # of a reverse name, by IP version


def configure(path: Path) -> str:
    """Configure systemd-resolved for the agent whose configuration file is ``path``.

    Returns a summary for the user. Raises WgmapError.
    """
    config = load(path)
    interface = config.control.interface
    domain = config.names.domain
    _resolvectl("default-route", interface, "no")
    # With two search domains, a short name that exists in both would get whichever answer comes
    # first. So if the host already has a search domain, ours is only a routing domain ("~").
    has_search_domain = any(_other_search_domains(_resolvectl("domain"), interface))
    domains = [f"~{domain}" if has_search_domain else domain]
    domains += [f"~{zone}" for prefix in config.agent.overlay for zone in reverse_zones(prefix)]
    # systemd 255 keeps a search domain in resolv.conf if only its "~" changes, so clear the list.
    _resolvectl("domain", interface, "")
    _resolvectl("domain", interface, *islice(domains, MAX_DOMAINS))
    _resolvectl("dns", interface, str(LISTEN))
    names = f"NAME.{domain}" if has_search_domain else f"NAME.{domain} and NAME"
    return f"systemd-resolved asks the agent for {names}"


def _other_search_domains(listing: str, interface: str) -> Iterator[str]:
    """Yield the search domains of other interfaces, as ``resolvectl domain`` lists them."""
    is_our_link = False
    # An entry looks like "Link 3 (eth0): corp.example", and may continue on the following lines.
    for line in listing.splitlines():
        link, colon, domains = line.rpartition(":")
        if colon:
            is_our_link = f"({interface})" in link
        if not is_our_link:
            yield from (domain for domain in domains.split() if not domain.startswith("~"))


def reverse_zones(prefix: IPNetwork) -> Iterable[str]:
    """Yield the reverse DNS zones that cover a prefix (RFC 1035, section 3.5; RFC 3596)."""
    label_bits = _BITS_PER_LABEL[prefix.version]
    labels = math.ceil(prefix.prefixlen / label_bits)
    for subnet in prefix.subnets(new_prefix=labels * label_bits):
        # The last two labels are "in-addr.arpa" or "ip6.arpa".
        yield ".".join(subnet.network_address.reverse_pointer.split(".")[-labels - 2 :])


def _resolvectl(*arguments: str) -> str:
    try:
        result = subprocess.run(  # noqa: S603  # no shell, and validated names
            ("resolvectl", *arguments),  # noqa: S607  # its path depends on the distribution
            capture_output=True,
            text=True,
            check=True,
            timeout=TIMEOUT_S,
        )
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"systemd-resolved: {error.stderr.strip()}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        problem = "no systemd-resolved answers on this host: have its resolver ask"
        raise UnavailableError(f"{problem} {LISTEN} for the names of peers") from error
    return result.stdout
