"""Derives a tenant's configuration and keys from its list entry and the gateway's key alone."""

import hashlib
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from wgmap.addresses import IPAddress, parse_address
from wgmap.config import parse, to_toml
from wgmap.errors import ConfigError
from wgmap.protocol.shared_gateways import (
    ListedMember,
    ListedTenant,
    derive_certified_keys,
    derive_keys,
)
from wgmap.protocol.trust import Credentials, Trust, UntrustedError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.assignment import certified
from wgmap_agent.config import PRIVATE_RANGES, AgentConfig, IdentityFile
from wgmap_agent.config import Files as AgentFiles
from wgmap_agent.core.control.records import UNUSABLE
from wgmap_agent.core.prefixes import is_covered
from wgmap_agent.core.settings import PostQuantum
from wgmap_agent.gateway import dnsmasq
from wgmap_agent.host.store import CONTROL_KEY, TRUST
from wgmap_agent.paths import IDENTITY
from wgmap_agent.shared_gateway.sandbox import (
    AGENT_CONFIG,
    HOME,
    RESOLV_CONF,
    RESOLVER_CONFIG,
    STATE,
)
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff

Files: TypeAlias = dict[str, str]  # the text by the name in the tenant's directory
GATEWAY_KEY = "gateway.key"
SOCKET = f"{STATE}/agent.sock"
_SOURCE = "its entry in the list"


class MachineSettings(NamedTuple):
    """The machine's own settings that go into every tenant's files."""

    resolvers: Sequence[IPAddress] = ()
    # How long peers and devices keep their access without confirmation by a map server.
    max_age_hours: float | None = None
    post_quantum: PostQuantum | None = None  # None: the agent's default

    def digest(self) -> str:
        """Return a hash of these settings."""
        return hashlib.sha256(repr(self).encode()).hexdigest()


def make_files(
    tenant: ListedTenant,
    seat: int,
    key: PrivateKey,
    machine: MachineSettings,
    handoff: Handoff | None = None,
) -> Files:
    """Return the configuration and key files of a tenant's gateway on the machine in ``seat``.

    Raises ConfigError if the servers' entry for the tenant is unusable.
    """
    credentials = None
    try:
        member, identity = find_member(tenant, seat)
        keys = derive_keys(key, PublicKey.parse(tenant.salt))
        if tenant.signer:
            salt = PublicKey(tenant.signer_salt)
            signed = derive_certified_keys(key, salt, tenant.signer, identity.agent.instance_id)
            keys = keys._replace(gateway=signed.gateway)
            secret = signed.holders[seat].reveal()
            credentials = Credentials(tenant.signer, secret, member.certificate)
        addresses = [str(parse_address(address)) for address in tenant.resolvers]
    except ValueError as error:
        raise ConfigError(f"{_SOURCE} is invalid: {error}") from error
    derived = str(keys.gateway.public), str(keys.control[seat].public)
    if derived != (tenant.gateway_key, member.control_key):
        raise ConfigError("its keys do not follow from this machine's key")

    settings = _settings(identity, tenant.domain, is_signed=credentials is not None)
    if machine.max_age_hours is not None:
        settings["cache"] = {"max_age_hours": machine.max_age_hours, "enforce_max_age": True}
    if machine.post_quantum is not None:
        settings["agent"]["post_quantum"] = machine.post_quantum
    if handoff is not None:
        settings["agent"]["routes"] = [*map(str, handoff.routes)]
        settings["gateway"]["routed_networks"] = [*map(str, handoff.internet)]
        settings["gateway"]["routed_inbound"] = handoff.admits_inbound
        # The link's addresses are no endpoints: a tunnel there would bypass the machine's table.
        unused = [{"prefix": str(each.ip), "priority": UNUSABLE} for each in handoff.addresses]
        settings["underlay"] = {"locator": unused}
    config = AgentFiles(Path(_SOURCE), settings, tomllib.loads(member.identity)).combine()
    files = {
        IDENTITY: member.identity,
        AGENT_CONFIG: to_toml(settings),
        RESOLVER_CONFIG: dnsmasq.make_config(config, addresses),
        RESOLV_CONF: "".join(f"nameserver {address}\n" for address in machine.resolvers),
        GATEWAY_KEY: keys.gateway.encode(),
        CONTROL_KEY: keys.control[seat].encode(),
    }
    if credentials is not None:
        _check_certificate(credentials, keys.control[seat], config)
        files[TRUST] = credentials.write()
    return files


def find_member(tenant: ListedTenant, seat: int) -> tuple[ListedMember, IdentityFile]:
    """Return a tenant's member in a seat, with its identity. Raises ConfigError."""
    members = [member for member in tenant.members if member.seat == seat]
    if len(members) != 1:
        raise ConfigError(f"{_SOURCE} is invalid: it has {len(members)} members in this seat")
    # The servers choose no other settings.
    return members[0], parse(members[0].identity, IdentityFile, _SOURCE)


def _settings(identity: IdentityFile, domain: str, *, is_signed: bool) -> dict[str, Any]:
    """Return the configuration of a tenant's agent.

    It allows public prefixes in the overlay, since the namespace has no other traffic to hijack.
    """
    agent = {
        "state_dir": str(HOME / STATE),
        "socket": str(HOME / SOCKET),
        "offer_exit": True,  # The servers and the machine's table decide.
        "signed": is_signed,
    }
    overlay = identity.agent.overlay
    if not all(is_covered(prefix, PRIVATE_RANGES) for prefix in overlay):
        agent["overlay"] = [*map(str, overlay)]
    return {
        "agent": agent,
        # The machine's table knows the tenant's ports.
        "control": {"prefix": str(identity.control.prefix), "change_port": False},
        "names": {"domain": domain, "resolved": False},  # The domain must stay that of dnsmasq.
        "gateway": {"key_file": str(HOME / GATEWAY_KEY), "set_source": False},
    }


def _check_certificate(
    credentials: Credentials, control_key: PrivateKey, config: AgentConfig
) -> None:
    """Raise ConfigError if a tenant's agent would refuse to start with this certificate.

    The new files are then not installed, so a running agent keeps running.
    """
    try:
        own = Trust(credentials, control_key.reveal()).own
    except UntrustedError as error:
        raise ConfigError(error.reason.explanation) from error
    if refusal := certified.refusal(own.certificate, certified.Claims.of(config)):
        raise ConfigError(refusal)


def certified_digest(files: Files) -> str:
    """Return a hash of a signed tenant's certified settings; "" for an unsigned tenant.

    When it changes, the slot is emptied and made anew. The slot's data key is signed under the
    host's certificate, so no agent with another signer, with none, or with an older certificate may
    inherit that key. The hash covers the signer through the gateway key, which is derived from it.
    """
    if TRUST not in files:
        return ""
    settings = tomllib.loads(files[AGENT_CONFIG])
    agent = tomllib.loads(files[IDENTITY])["agent"]
    values = files[GATEWAY_KEY], agent["prefixes"], agent["overlay"], settings["names"]
    return hashlib.sha256(repr(values).encode()).hexdigest()


def digest(files: Files) -> str:
    """Return a value that changes whenever a tenant's programs must read their files again.

    An agent learns of a new certificate by itself, so a tenant's renewals restart nothing.
    """
    texts = {name: text for name, text in files.items() if name != TRUST}
    return hashlib.sha256(repr(texts).encode()).hexdigest()
