"""The files of a tenant, which follow from its entry in the list and the gateway's key alone."""

import hashlib
import tomllib
from collections.abc import Iterable
from typing import TypeAlias

from wgmap import __version__
from wgmap.addresses import IPAddress, parse_address
from wgmap.config import check, parse, to_toml
from wgmap.errors import ConfigError
from wgmap.protocol.shared_gateways import ListedTenant, derive_keys
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.config import AgentConfig, Identity
from wgmap_agent.gateway import dnsmasq
from wgmap_agent.host.store import CONTROL_KEY
from wgmap_agent.tenants.sandbox import AGENT_CONFIG, HOME, RESOLV_CONF, RESOLVER_CONFIG, STATE

Files: TypeAlias = dict[str, str]  # the text by the name in the tenant's directory
GATEWAY_KEY = "gateway.key"
SOCKET = f"{STATE}/agent.sock"
_SOURCE = "its entry in the list"


def make_files(
    tenant: ListedTenant, seat: int, key: PrivateKey, resolvers: Iterable[IPAddress]
) -> Files:
    """Return a tenant's files for one seat. Raises ConfigError if its entry cannot be used."""
    try:
        (member,) = (member for member in tenant.members if member.seat == seat)
        keys = derive_keys(key, PublicKey.parse(tenant.salt))
        addresses = [str(parse_address(address)) for address in tenant.resolvers]
    except ValueError as error:
        raise ConfigError(f"{_SOURCE} is invalid: {error}") from error
    derived = str(keys.gateway.public), str(keys.control[seat].public)
    if derived != (tenant.gateway_key, member.control_key):
        raise ConfigError("its keys do not follow from this machine's key")

    parse(member.identity.encode(), Identity, _SOURCE)  # The servers choose no other settings.
    settings = tomllib.loads(member.identity)
    settings["agent"]["state_dir"] = str(HOME / STATE)
    settings["agent"]["socket"] = str(HOME / SOCKET)
    settings["agent"]["offer_exit"] = True  # The servers and the machine's table decide.
    settings["names"] = {"domain": tenant.domain, "resolved": False}
    settings["gateway"] = {"key_file": str(HOME / GATEWAY_KEY), "set_source": False}
    return {
        AGENT_CONFIG: to_toml(settings),
        RESOLVER_CONFIG: dnsmasq.make_config(check(settings, AgentConfig, _SOURCE), addresses),
        RESOLV_CONF: "".join(f"nameserver {address}\n" for address in resolvers),
        GATEWAY_KEY: keys.gateway.encode(),
        CONTROL_KEY: keys.control[seat].encode(),
    }


def digest(files: Files) -> str:
    """Return a value that changes whenever a tenant's programs need a restart."""
    return hashlib.sha256(repr((__version__, files)).encode()).hexdigest()
