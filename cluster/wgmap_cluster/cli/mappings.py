"""``wgmap mapping`` and ``wgmap resolve``: the endpoints that peers have registered."""

import re
from typing import TYPE_CHECKING, Any

import click

from wgmap.addresses import parse_network
from wgmap.cli.api_client import Client, path_segment
from wgmap.errors import ConfigError, ConflictError, ExitCode, NotFoundError
from wgmap_cluster.cli.command import Report, given, tenant_filter, tenant_option, with_client
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.peers import fetch_peer
from wgmap_cluster.cli.tables import Row, format_fields, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.mappings import ResolveView
    from wgmap_cluster.admin.api.peers import PeerDetailView
    from wgmap_cluster.admin.api.tenants import TenantView

# A name has a letter, unlike an IPv4 address, and no colon or slash, unlike IPv6 and prefixes.
_PEER_NAME = re.compile(r"[^/:]*[A-Za-z][^/:]*")
LIST_COLUMNS = {
    "tenant": "tenant",
    "mapping": "prefix",
    "peer": "peer",
    "version": "version",
    "ttl": "ttl_s",
    "endpoints": "endpoints",
}
DETAIL_FIELDS = {
    "tenant": "tenant",
    "mapping": "prefix",
    "peer": "peer",
    "key": "key",
    "version": "version",
    "TTL": "ttl_s",
}
ENDPOINT_COLUMNS = {"endpoint": "endpoint", "priority": "priority", "weight": "weight"}

eid_argument = click.argument("eid", help="An overlay address or prefix, or the name of a peer.")


@click.command()
@eid_argument
@tenant_option
@with_client
def resolve(client: Client, eid: str, tenant: str | None) -> Report:
    """Show the mapping that covers an overlay address.

    The exit code is 1 if there is no mapping.
    """
    view = resolve_eid(client, eid, tenant)
    hidden = "prefix", "peer", "owner"
    value = {field: item for field, item in view.items() if field not in hidden}
    notice = "" if view["authoritative"] else "no quorum confirms this: it may be out of date"
    if view["found"]:
        return Report(value, _format_mapping(view), notice=notice)
    text = f"no mapping for {view['eid']} in tenant {view['tenant']}"
    return Report(value, text, ExitCode.FAILED, notice)


@click.group()
def mapping() -> None:
    """List and show registered mappings."""


@mapping.command("list")
@search_option("a peer's name, an address, a prefix or a key")
@tenant_filter
@page_options
@with_client
def list_mappings(client: Client, **options: Any) -> None:
    """List the mappings."""
    listing = fetch_rows(client, "/v1/mappings", options, unlimited={"limit": 0})
    print_listing(client, listing, LIST_COLUMNS)


@mapping.command("show")
@click.argument("prefix", help="An overlay prefix, or an address for its /32 or /128.")
@tenant_option
@with_client
def show_mapping(client: Client, prefix: str, tenant: str | None) -> Report:
    """Show the mapping of exactly this prefix."""
    try:
        network = parse_network(prefix)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    address = path_segment(str(network.network_address))
    tenant = tenant or client.get("/v1/whoami")["tenant"] or "default"
    view = client.get(f"/v1/mappings/{path_segment(tenant)}/{address}/{network.prefixlen}")
    return Report(view, _format_mapping(view))


def resolve_eid(client: Client, eid: str, tenant: str | None) -> "ResolveView":
    """Look up the mapping of an overlay address, a prefix, or a named peer's own address."""
    if _PEER_NAME.fullmatch(eid):
        peer = _fetch_named_peer(client, eid, tenant)
        eid = min(peer["prefixes"], key=lambda prefix: parse_network(prefix).num_addresses)
        tenant = peer["tenant"]
    view: ResolveView = client.get("/v1/resolve", given({"eid": eid, "tenant": tenant}))
    return view


def _fetch_named_peer(client: Client, name: str, tenant: str | None) -> "PeerDetailView":
    """Return the peer with a name, which may end in ".wgmap" or in the domain of its tenant.

    Raises NotFoundError, ConfigError, or ConflictError if the name is ambiguous.
    """
    try:
        return fetch_peer(client, name.removesuffix(".wgmap"), tenant)
    except (NotFoundError, ConfigError):  # With its domain, a name may be too long for a peer.
        owner = _tenant_by_domain(client, name, tenant) if "." in name else None
        if owner is None:
            raise
    return fetch_peer(client, name.removesuffix(f".{owner['domain']}"), owner["name"])


def _tenant_by_domain(client: Client, name: str, tenant: str | None) -> "TenantView | None":
    """Return the tenant whose domain is the longest suffix of a DNS name. Raises ConflictError."""
    domain = name
    while domain := domain.partition(".")[2]:
        owners = _tenants_with_domain(client, domain, tenant)
        if len(owners) > 1:
            raise ConflictError(f"several tenants have the domain {domain}; give --tenant")
        if owners:
            return owners[0]
    return None


def _tenants_with_domain(client: Client, domain: str, tenant: str | None) -> "list[TenantView]":
    """Return enough of the tenants with a domain to see whether it is unique."""
    if tenant is not None:
        view: TenantView = client.get(f"/v1/tenants/{path_segment(tenant)}")
        return [view] if view["domain"] == domain else []
    try:
        views: list[TenantView] = client.get("/v1/tenants", {"domain": domain, "limit": 2})
    except ConfigError:  # No tenant can have this domain.
        return []
    return views


def _format_mapping(view: Row) -> str:
    endpoints = ({**endpoint, "endpoint": endpoint} for endpoint in view["endpoints"])
    return f"{format_fields(view, DETAIL_FIELDS)}\n\n{format_table(endpoints, ENDPOINT_COLUMNS)}"
