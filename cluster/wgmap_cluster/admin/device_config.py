"""Derives the values of a device's file from the state. Its private key never reaches a server."""

from collections.abc import Iterable
from ipaddress import ip_address

from typing_extensions import TypedDict

from wgmap.addresses import HostPort
from wgmap.wg.keys import PublicKey
from wgmap_cluster.device_file import DeviceFile
from wgmap_cluster.state.prefixes import covers, is_covered, is_host, nth_host, text
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

DEFAULT_DOMAIN = "wgmap"
EVERYTHING = "0.0.0.0/0", "::/0"


class FileView(TypedDict):
    """The values of a device's file, from which a client renders it."""

    addresses: list[str]
    resolver: str
    domain: str
    gateway_key: str
    endpoint: str
    allowed_ips: list[str]


def render(device: Peer, state: State, endpoint: HostPort | None = None) -> str:
    """Return the file with the ``values`` of a device, for clients that trust this server."""
    return DeviceFile.model_validate(values(device, state, endpoint)).render()


def values(device: Peer, state: State, endpoint: HostPort | None = None) -> FileView:
    """Return the values for the file of a device that is not revoked.

    ``endpoint`` replaces the group's address, and its port if it has one.
    """
    group = state.peers[device.spec.group]
    settings = group.spec.as_group
    assert settings is not None, "the state machine lets peers join only groups"
    tenant = state.tenant(device.tenant)
    domain = (tenant and tenant.domain) or DEFAULT_DOMAIN
    addresses = list(filter(is_host, device.spec.prefixes))
    # A device with a fixed address can lack an IP version, and could not reach a resolver there.
    pool = next(
        pool for pool in group.spec.pools if any(covers(pool, address) for address in addresses)
    )
    resolver = ip_address(nth_host(pool, 1)[1:])
    overlay = state.overlay(device.tenant)
    routes = [*overlay, *(pool for pool in group.spec.pools if not is_covered(pool, overlay))]
    host, port = endpoint or (str(ip_address(settings.address)), 0)
    return {
        "addresses": _list(addresses),
        "resolver": str(resolver),
        "domain": domain,
        "gateway_key": str(PublicKey(settings.gateway_key)),
        "endpoint": str(HostPort(host, port or settings.port)),
        "allowed_ips": list(EVERYTHING) if device.spec.uses_exit else _list(routes),
    }


def _list(prefixes: Iterable[bytes]) -> list[str]:
    return [text(prefix) for prefix in sorted(prefixes, key=len)]
