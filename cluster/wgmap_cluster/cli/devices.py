"""``wgmap device``: phones and routers with stock WireGuard, which connect through a gateway.

A device's private key is made here and printed. It is not stored, and not sent to any server.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from wgmap.addresses import HostPort
from wgmap.cli.api_client import Client, path_segment, with_query
from wgmap.cli.program import PATH, print_result
from wgmap.errors import ConfigError, ConflictError, UnavailableError, WgmapError
from wgmap_cluster.cli import qr_code
from wgmap_cluster.cli.command import (
    Report,
    combine,
    confirm,
    confirmed_report,
    description_option,
    given,
    parse_duration,
    print_warnings,
    tenant_option,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.device_files import merged_options, with_own_file, with_private_key
from wgmap_cluster.cli.peers import list_options, list_report, owner_option
from wgmap_cluster.cli.tables import format_local_time
from wgmap_cluster.cli.times import until_option
from wgmap_cluster.cli.trust.environment import registrar_for
from wgmap_cluster.cli.trust.registrar import Fields, Shown, group_path, peer_path

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.devices import DeviceView
    from wgmap_cluster.admin.api.peers import SetView

LIST_COLUMNS = {
    "name": "name",
    "tenant": "tenant",
    "state": "state",
    "online": "online",
    "seen": "last_seen",
    "group": "group",
    "exit": "exit",
    "prefixes": "prefixes",
    "tags": "tags",
    "owner": "owner",
    "unlocked": "unlocked_until",
    "until": "until",
    "description": "description",
}
NO_PRIVATE_KEY = "the file lacks the line PrivateKey, which only the device has"

name_argument = click.argument("name", help="Name of the device.")
endpoint_option = click.option(
    "--endpoint",
    metavar="HOST[:PORT]",
    help="Endpoint in the file, such as a DNS name. Default, or empty: the group's.",
)
line_options = combine(
    click.option(
        "--dns",
        multiple=True,
        metavar="ADDRESS",
        help="DNS server in the file, such as a domain controller. Repeatable, up to 4 times."
        " Default, or empty: the gateway, or none for a device with routes.",
    ),
    click.option(
        "--no-dns",
        is_flag=True,
        help="Leave the line DNS out of the file, so that the device keeps its own resolver.",
    ),
    click.option(
        "--mtu",
        type=int,
        metavar="BYTES",
        help="MTU in the file. Default: 1280. For more, raise gateway.mtu on the gateway too.",
    ),
)
file_options = combine(
    click.option(
        "--key", metavar="KEY", help="Public key that the device has made. Default: a new key pair."
    ),
    click.option(
        "--qr",
        type=PATH,
        metavar="FILE",
        help="Also write the QR code to a .png or .svg file, which only its owner can read.",
    ),
    endpoint_option,
    line_options,
)


@click.group()
def device() -> None:
    """Manage phones and routers that run stock WireGuard.

    A device is a peer, so `wgmap peer` renames, tags, suspends, revokes and deletes it.
    """


@device.command("add")
@name_argument
@file_options
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    metavar="PREFIX",
    help="Fixed address for the device, inside a pool. Repeatable.",
)
@click.option(
    "--route",
    "routes",
    multiple=True,
    metavar="PREFIX",
    help="LAN behind the device (site-to-site), in the tenant's overlay. Repeatable.",
)
@click.option(
    "--exit", is_flag=True, help="Let it reach the Internet through the gateway (full tunnel)."
)
@click.option(
    "--group", metavar="GROUP", help="Its gateway. Default: the only group with a gateway key."
)
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="TAG",
    help="Tag of the device: WORD or KEY=VALUE. Repeatable, up to 32 times.",
)
@description_option
@until_option
@owner_option
@tenant_option
@with_client
def add_device(client: Client, key: str | None, qr: Path | None, **options: Any) -> None:
    """Enrol a device, and print its file for wg-quick and the WireGuard apps.

    On a terminal, the QR code follows on standard error. Both hold the private key, which is shown
    only this once. The device keeps --endpoint, --dns and --mtu for its later files. With --owner
    it prints the address of the page on which the owner makes the file.
    """
    typed = _pop_file_options(options)
    chosen = merged_options(None, typed)
    options |= {"endpoint": chosen.view()["endpoint"], "mtu": typed["mtu"]}
    options |= {"dns": chosen.view()["dns"] or None, "no_dns": chosen.dns == () or None}
    rekey = _rekey_command(options["name"], options["tenant"])
    registrar = registrar_for(client, options.pop("tenant"))

    def enrol(public_key: str) -> "DeviceView":
        try:
            view: DeviceView = registrar.add_device(given(options) | {"key": public_key})
        except ConflictError as error:
            if str(error).startswith("the name is taken"):
                error.args = (f"{error}; if that is this device and its file is lost: {rekey}",)
            raise
        if until := view.get("until"):
            client.progress.stop()
            click.echo(f"wgmap: its access ends at {format_local_time(until)}", err=True)
        return with_own_file(view, typed)

    _issue_file(client, enrol, key, qr, rekey, leaves_to_owner=qr is None)


@device.command("rekey")
@name_argument
@file_options
@tenant_option
@yes_option
@with_client
def rekey_device(
    client: Client, name: str, key: str | None, qr: Path | None, yes: bool, **query: Any
) -> None:
    """Replace the key of a lost device or configuration file, and print the new file.

    The old key stops working. The device keeps its name, addresses and tags, and its file the
    endpoint, DNS servers and MTU, unless you give others.
    """

    def replace_key(public_key: str) -> "DeviceView":
        # The file is fetched first, so that no request can fail after the key has changed.
        typed = _pop_file_options(query)
        view = _fetch_device(client, name, query["tenant"], typed)
        changes: dict[str, Any] = {"device_key": public_key}
        if (options := merged_options(view, typed).view()) != merged_options(view, {}).view():
            changes["file_options"] = view["file_options"] = options
        confirm(client, f"Disconnect any device that uses the current key of {name}?", yes=yes)
        registrar = registrar_for(client, view["tenant"])
        # The new file has these values.
        values = {field: view[field] for field in ("device_key", "prefixes", "group")}
        shown = Shown(view["revision"], values)
        result: SetView = registrar.set_peer(name, changes, shown)
        warnings = [*view["warnings"], *result["warnings"]]
        return {**view, "device_key": result["peer"]["device_key"], "warnings": warnings}

    _issue_file(client, replace_key, key, qr, _rekey_command(name, query["tenant"]))


@device.command("lock")
@name_argument
@tenant_option
@with_client
def lock_device(client: Client, name: str, tenant: str | None) -> Report:
    """Lock a device, until its owner signs in again.

    The exit code is 3 if a server has not confirmed it in time.
    """
    return confirmed_report(client.change("POST", _path(name, "lock", tenant), {}), "locked")


@device.command("unlock")
@name_argument
@click.option(
    "--for",
    "for_s",
    type=parse_duration,
    metavar="TIME",
    help="How long it works, such as 4h. Default: the tenant's --unlock-for.",
)
@click.option(
    "--address", metavar="ADDRESS", help="From where it works. Default: where it is connected."
)
@tenant_option
@with_client
def unlock_device(client: Client, name: str, tenant: str | None, **terms: Any) -> Report:
    """Unlock a device for its owner, without a second factor."""
    revision = client.read_etag(peer_path(name, tenant))
    view = client.change("POST", _path(name, "unlock", tenant), given(terms), revision)
    if not view["unlocked_until"]:
        return Report(view, f"{view['name']} is locked again")
    until = format_local_time(view["unlocked_until"])
    return Report(view, f"{view['name']} is unlocked until {until}, from {view['unlocked_from']}")


def _path(name: str, action: str, tenant: str | None) -> str:
    return with_query(f"/v1/devices/{path_segment(name)}/{action}", given({"tenant": tenant}))


@device.command("list")
@list_options
@with_client
def list_devices(client: Client, limit: int | None, **filters: Any) -> Report | None:
    """List devices in the natural order of their names."""
    return list_report(client, filters | {"kind": "device"}, limit, LIST_COLUMNS)


@device.command("show")
@name_argument
@endpoint_option
@line_options
@tenant_option
@with_client
def show_device(client: Client, name: str, **query: Any) -> Report:
    """Print a device's WireGuard configuration again, without its private key.

    The options change only what is printed.
    """
    view = _fetch_device(client, name, query["tenant"], _pop_file_options(query))
    notice = "; ".join((NO_PRIVATE_KEY, *_resolver_hints(view)))
    return Report(view, view["config"].rstrip("\n"), notice=notice, warnings=view["warnings"])


def _fetch_device(client: Client, name: str, tenant: str | None, typed: Fields) -> "DeviceView":
    registrar = registrar_for(client, tenant)
    endpoint = typed["endpoint"]
    if endpoint == "":  # A query cannot ask for the default, so it names the group's endpoint.
        device = registrar.show_device(name, None)
        group = client.get(group_path(device["group"], device["tenant"]))
        endpoint = str(HostPort(group["address"], group["port"]))
    return with_own_file(registrar.show_device(name, endpoint), typed)


def _pop_file_options(options: dict[str, Any]) -> Fields:
    """Remove the choices for the file from a command's options. Raises ConfigError."""
    typed = {name: options.pop(name) for name in ("endpoint", "dns", "no_dns", "mtu")}
    merged_options(None, typed)
    return typed


def _resolver_hints(view: "DeviceView") -> list[str]:
    """Return DNS forwarding hints for a device whose configuration does not name the gateway.

    ``with_own_file`` has validated the resolver's address.
    """
    file = view["file"]
    if file["resolver"] in view["dns"]:
        return []
    return [f"for the names of peers, forward the domain {file['domain']} to {file['resolver']}"]


def _print_advice(view: "DeviceView") -> None:
    for hint in _resolver_hints(view):
        click.echo(f"wgmap: {hint}", err=True)
    print_warnings(view["warnings"])


def _rekey_command(name: str, tenant: str | None) -> str:
    return f"wgmap device rekey {name}" + ("" if tenant is None else f" --tenant {tenant}")


def _enrol_own_key(client: Client, enrol: Callable[[str], "DeviceView"], key: str) -> None:
    """Enrol the public key that a device has made, and print its file without the private key."""
    from wgmap.wg.keys import PublicKey  # noqa: PLC0415  # slow to import

    try:
        public_key = PublicKey.parse(key)
    except ValueError as error:
        raise ConfigError(f"--key: {error}") from error
    view = enrol(str(public_key))
    client.progress.stop()
    click.echo(f"wgmap: {NO_PRIVATE_KEY}", err=True)
    _print_advice(view)
    print_result(view, view["config"].rstrip("\n"), indent=2)


def _issue_file(
    client: Client,
    enrol: Callable[[str], "DeviceView"],
    own_key: str | None,
    qr: Path | None,
    rekey: str,
    *,
    leaves_to_owner: bool = False,
) -> None:
    """Enrol the device's given or a new public key, and print its configuration and QR codes.

    Every failure that may leave a new key enrolled but unprinted says so, and names ``rekey``.
    With ``leaves_to_owner`` the new key is discarded if the device's owner can make a file.
    """
    from wgmap.wg.keys import PrivateKey  # noqa: PLC0415  # slow to import

    if own_key is not None:
        if qr is not None:
            raise ConfigError("--qr: the apps scan only files with a private key; leave out --key")
        _enrol_own_key(client, enrol, own_key)
        return
    if sys.stdout is None:
        raise ConfigError("standard output is closed, so the private key would be lost")
    private_key = PrivateKey.generate()
    advice = f"the device may now have a key that nobody knows; if it is listed, run: {rekey}"
    with ExitStack() as stack:
        write_image = None if qr is None else stack.enter_context(qr_code.image_file(qr))
        try:
            view = enrol(str(private_key.public))
            client.progress.stop()
            if leaves_to_owner and (page := view.get("owners_page")):
                print_warnings(view["warnings"])
                print_result(
                    view, f"{view['owner']} gets the file, and unlocks it, at {page}", indent=2
                )
                return
            config = with_private_key(view["config"], private_key)
            _print_advice(view)
            print_result({**view, "config": config}, config.rstrip("\n"), indent=2)
        except UnavailableError as error:
            raise UnavailableError(f"{error}; {advice}") from error
        except OSError as error:  # Other commands treat a broken pipe as success.
            raise WgmapError(f"the file was not printed: {error.strerror}; {advice}") from error
        except KeyboardInterrupt:
            client.progress.stop()
            click.echo(f"wgmap: interrupted; {advice}", err=True)
            raise
        qr_code.show_on_terminal(config)
        if write_image is not None:
            write_image(config)
