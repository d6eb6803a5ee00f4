"""The configuration of dnsmasq on a gateway."""

from collections.abc import Iterable, Sequence

from wgmap.addresses import IPAddress
from wgmap_agent.config import PRIVATE_RANGES, AgentConfig

# Unanswered queries of all devices. Each counts for 10 s, in which the gateway's table admits 700
# of one sender. The default is 150.
MAX_QUERIES = 8192


def make_config(settings: AgentConfig, addresses: Iterable[str]) -> str:
    """Return the file for dnsmasq, which resolves the Internet's names for devices.

    It forwards no name of a peer, or a device would learn all that its gateway may know.
    """
    lines = (
        "bind-dynamic",
        *(f"listen-address={address}" for address in addresses),
        f"local=/{settings.names.domain}/",
        *(f"rev-server={prefix}" for prefix in settings.agent.overlay),
        f"dns-forward-max={MAX_QUERIES}",
        "no-hosts",
        "domain-needed",
        *_upstream(settings.gateway.resolvers),
    )
    return "".join(f"{line}\n" for line in lines)


def _upstream(resolvers: Sequence[IPAddress]) -> list[str]:
    if resolvers:
        return ["no-resolv", *(f"server={address}" for address in resolvers)]
    # The host's resolvers may know the operator's private zones.
    private = [f"rev-server={prefix}" for prefix in PRIVATE_RANGES]
    return [*private, "local=/internal/home.arpa/local/"]
