"""Chooses the credentials for a signed join, and checks the servers' answer against them.

A host keeps its signer (CA), or stays unsigned, until ``join --new`` discards its tunnels and
state.
"""

import tomllib
from pathlib import Path

from wgmap.addresses import IPNetwork
from wgmap.config import parse, to_toml
from wgmap.errors import ConfigError
from wgmap.protocol.joining import Invitation
from wgmap.protocol.trust import Certificate, Credentials, verify
from wgmap_agent import config, paths
from wgmap_agent.assignment import certified
from wgmap_agent.core.prefixes import overlaps
from wgmap_agent.host import store

JOIN_ANEW = "wgmap-agent join --new, with an invitation from `wgmap invite NAME --replace`"


def is_signed(path: Path) -> bool:
    """Return whether the host has joined with a signed invitation, or is configured to need one."""
    return (config.place(path).state_dir / store.TRUST).exists() or config.is_configured_as_signed(
        path
    )


def candidates(invitation: Invitation, path: Path, *, new: bool, force: bool) -> list[Credentials]:
    """Return the credentials (certificates) with which the host may join, the newest first.

    The list is empty for an unsigned join. Raises ConfigError if the host must not use the
    invitation, which is then still unused.
    """
    offered = invitation.credentials
    if offered is None:
        if is_signed(path) and not (new and force):
            raise ConfigError(
                "this host is signed, and the invitation is not: make one with WGMAP_TRUST set."
                " To trust the map servers from now on: wgmap-agent join --new --force"
            )
        return []
    if overlaps(invitation.network, certified.overlay_of(_certificate(offered))):
        raise _refused(f"the control prefix {invitation.network} overlaps the overlay")
    _check_control_prefix(invitation.network, path)
    state_dir = config.place(path).state_dir
    # A host that has lost its identity file still has the tunnels and peers of its state.
    has_joined = any((state_dir / name).exists() for name in (paths.IDENTITY, store.STATE))
    if new or not has_joined:
        return [offered]
    trust = store.load_trust(state_dir, is_required=is_signed(path))
    if trust is None:
        raise ConfigError(f"this host has joined unsigned; to sign it: {JOIN_ANEW}")
    kept = trust.credentials
    if kept.signer != offered.signer:
        raise ConfigError("this host has another signer; to change that: wgmap-agent join --new")
    # The invitation with which the host once joined must not undo the renewals since.
    is_newer = _certificate(offered).serial > _certificate(kept).serial
    return [offered, kept] if is_newer else [kept]


def accept(answer: str, usable: list[Credentials], path: Path) -> tuple[str, Credentials | None]:
    """Check the identity in a join answer against the host's certificates. Raises ConfigError.

    Returns the identity to save, and the first credentials whose certificate covers it.
    """
    claims = certified.Claims.of(parse(answer, config.IdentityFile, "the map server's answer"))
    if not usable:
        return answer, None
    _check_control_prefix(claims.control_prefix, path)
    identity = tomllib.loads(answer)
    identity["agent"]["signed"] = True
    for credentials in usable:
        if not certified.refusal(_certificate(credentials), claims):
            return to_toml(identity), credentials
    raise _refused(certified.refusal(_certificate(usable[0]), claims))


def _check_control_prefix(prefix: IPNetwork, path: Path) -> None:
    """Raise ConfigError unless the servers' control prefix is the configured one.

    The prefix is routed to the servers, so a free choice would let them capture the host's traffic.
    """
    if prefix != config.control_prefix(path):
        raise ConfigError(
            f"the map servers want {prefix} in their tunnels, which no certificate covers."
            f" If your records have that prefix, set control.prefix in {path}"
        )


def _certificate(credentials: Credentials) -> Certificate:
    return verify(credentials.signer, credentials.certificate).certificate


def _refused(reason: str) -> ConfigError:
    return ConfigError(
        f"this host refuses the map servers' settings: {reason}. If the tenant was changed, repeat"
        " `wgmap trust init` and invite the host again; if not, a map server may be compromised"
    )
