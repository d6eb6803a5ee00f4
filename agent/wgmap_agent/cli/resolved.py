"""Has systemd-resolved ask the agent for names of peers and addresses of the overlay.

For nothing else: without ``default-route no`` it asks for every name on the Internet here too, and
takes the first answer. /etc/resolv.conf is never touched.
"""

import subprocess
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from wgmap.addresses import IPNetwork
from wgmap.errors import UnavailableError
from wgmap_agent.config import load
from wgmap_agent.host.dns import LISTEN

MAX_DOMAINS = 256  # that systemd-resolved takes for an interface
TIMEOUT_S = 10.0
_STEPS = {4: 8, 6: 4}  # bits that a label of a reverse name stands for


def configure(path: Path) -> str:
    """Set it up for the agent with this configuration; return what was set. Raises WgmapError."""
    config = load(path)
    interface, domain = config.control.interface, config.names.domain
    _resolvectl("default-route", interface, "no")
    # Where a short name is one of the host's own domain too, the first answer would win.
    has_own = any(own_domains(_resolvectl("domain"), interface))
    domains = [f"~{domain}" if has_own else domain]
    domains += [f"~{one}" for prefix in config.agent.overlay for one in reverse_zones(prefix)]
    # systemd 255 keeps a search domain in resolv.conf if only its "~" changes.
    _resolvectl("domain", interface, "")
    _resolvectl("domain", interface, *islice(domains, MAX_DOMAINS))
    _resolvectl("dns", interface, str(LISTEN))
    return f"systemd-resolved asks the agent for NAME.{domain}" + ("" if has_own else " and NAME")


def own_domains(listing: str, interface: str) -> Iterator[str]:
    """Yield the search domains of other interfaces, as ``resolvectl domain`` lists them."""
    is_ours = False
    for line in listing.splitlines():  # "Link 3 (eth0): corp.example", and more below it
        link, colon, domains = line.rpartition(":")
        is_ours = f"({interface})" in link if colon else is_ours
        if not is_ours:
            yield from (one for one in domains.split() if not one.startswith("~"))


def reverse_zones(prefix: IPNetwork) -> Iterable[str]:
    """Yield the domains that have the names of a prefix's addresses (RFC 1035, 3.5; RFC 3596)."""
    step = _STEPS[prefix.version]
    labels = -(-prefix.prefixlen // step)
    for part in prefix.subnets(new_prefix=labels * step):
        yield ".".join(part.network_address.reverse_pointer.split(".")[-labels - 2 :])


def _resolvectl(*arguments: str) -> str:
    try:
        done = subprocess.run(  # noqa: S603  # no shell, and names that were checked
            ("resolvectl", *arguments),  # noqa: S607  # where systemd has it
            capture_output=True,
            text=True,
            check=True,
            timeout=TIMEOUT_S,
        )
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"systemd-resolved: {error.stderr.strip()}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        text = "no systemd-resolved answers on this host: have its resolver ask"
        raise UnavailableError(f"{text} {LISTEN} for the names of peers") from error
    return done.stdout
