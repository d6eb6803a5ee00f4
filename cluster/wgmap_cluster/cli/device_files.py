"""Renders a device's file from a server's values, for ``wgmap device`` and for imports."""

from typing import TYPE_CHECKING

from wgmap.errors import ConfigError
from wgmap_cluster.cli.command import invalid_answer
from wgmap_cluster.cli.trust.registrar import Fields

if TYPE_CHECKING:
    from wgmap.wg.keys import PrivateKey
    from wgmap_cluster.admin.api.devices import DeviceView
    from wgmap_cluster.peer_config.device_file import FileOptions


def merged_options(view: "DeviceView | None", typed: Fields) -> "FileOptions":
    """Return the options that a device has stored, changed by those that the operator has typed."""
    from wgmap_cluster.peer_config.device_file import FileOptions  # noqa: PLC0415  # slow to import

    try:
        stored = FileOptions.parse(_object(view, "file_options") if view else {})
    except ConfigError as error:
        raise invalid_answer(ConfigError(f"the device's file: {error}")) from error
    return stored.merged(typed)


def _object(view: Fields, key: str) -> Fields:
    value = view.get(key)
    return value if isinstance(value, dict) else {}


def with_own_file(view: "DeviceView", typed: Fields) -> "DeviceView":
    """Render a device's WireGuard configuration locally, replacing the server's untrusted text."""
    from wgmap_cluster.peer_config.device_file import DeviceFile  # noqa: PLC0415  # slow to import

    try:
        file = DeviceFile.parse(_object(view, "file"))
    except ConfigError as error:
        raise invalid_answer(ConfigError(f"the device's file: {error}")) from error
    _, dns, mtu = merged_options(view, typed)
    warnings = dict.fromkeys([*view["warnings"], *file.dns_warnings(dns)])
    return {
        **view,
        "config": file.render(dns, mtu),
        "dns": list(map(str, file.dns_servers(dns))),
        "mtu": mtu,
        "warnings": list(warnings),
    }


def with_private_key(config: str, key: "PrivateKey") -> str:
    """Return a device's WireGuard configuration with the line PrivateKey."""
    section, _, rest = config.partition("\n")
    return f"{section}\nPrivateKey = {key.encode()}\n{rest}"
