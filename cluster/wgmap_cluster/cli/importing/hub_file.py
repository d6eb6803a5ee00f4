"""Reads a WireGuard hub's ``wg0.conf``: the hub becomes a group, and each peer a device.

Names come from the comments, as install scripts and web panels write them. The hub's private key
and the preshared keys go only into ``Plan.secrets``, and no error quotes a key.
"""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

from wgmap.addresses import IPNetwork, parse_network
from wgmap.errors import ConfigError
from wgmap.wg.keys import PresharedKey, PrivateKey, PublicKey
from wgmap_cluster.cli.importing.rows import Mistake, Options, Plan, Row, name_of

DEFAULT_GROUP = "vpn"
KEY_FILE = "gateway.key"
PRESHARED_KEYS_FILE = "gateway.psk"
SECTION = re.compile(r"^[ \t]*\[(interface|peer)\][ \t]*(#.*)?\r?$", re.IGNORECASE | re.MULTILINE)
_HOOKS = "preup", "postup", "predown", "postdown"
# A comment that ends the peer before it, or is a line of a peer that was switched off.
_NO_NAME = re.compile(
    r"end\b|end_peer|\[disabled\]|\[peer\]|(publickey|presharedkey|allowedips|endpoint"
    r"|persistentkeepalive)\s*=",
    re.IGNORECASE,
)
_KEY = re.compile(r"[A-Za-z0-9+/]{42,}")  # A comment with one may hold a client's private key.
_LABELLED = re.compile(
    r"(?:(?:friendly_)?name\s*[:=]|client\b:?|begin_peer\b|begin\b|peer\b:?)\s*(.+?)"
    r"(?:\s*\([0-9a-f-]+\))?",
    re.IGNORECASE,
)


@dataclass(slots=True)
class _Section:
    line: int
    kind: str
    above: list[str]  # the comments before its header
    below: list[str] = field(default_factory=list)  # those between its header and its first value
    values: dict[str, list[str]] = field(default_factory=dict)  # by the key in lower case

    def one(self, key: str) -> str | None:
        """Return the value of a key, if any. Raises ValueError if there are several."""
        found = self.values.get(key.lower(), [])
        if len(found) > 1:
            raise ValueError(f"{key} is there twice; is a line [Peer] missing?")
        return found[0] if found else None

    def each(self, key: str) -> list[str]:
        """Return the items of a key's lists."""
        return re.findall(r"[^\s,]+", ",".join(self.values.get(key.lower(), ())))

    @property
    def typed_name(self) -> str | None:
        """The name in its comments: one with a label such as "Name:", or else the nearest."""
        comments = [*self.below, *reversed(self.above)]
        labelled = (match[1] for match in map(_LABELLED.fullmatch, comments) if match)
        return next(labelled, comments[0] if comments else None)


def read(text: str, options: Options) -> Plan:
    """Return the plan of a hub's file. Raises ConfigError if the hub itself is unusable."""
    plan = Plan()
    sections = _sections(text, plan)
    hubs = [section for section in sections if section.kind == "interface"]
    if len(hubs) != 1:
        raise ConfigError(f"a hub's file has one section [Interface], not {len(hubs)}")
    tenant = options.tenant or "default"
    try:
        group = _group(hubs[0], options, plan, Path(name_of(tenant)))
    except ValueError as error:
        raise ConfigError(f"line {hubs[0].line}: {error}") from None
    pools = list(map(parse_network, group["prefixes"]))
    devices: dict[str, Row] = {}  # by the name in lower case
    preshared_keys = []
    for section in sections:
        try:
            if section.kind == "peer":
                fields = _device(section, pools, taken=devices)
                fields |= {"tenant": tenant, "group": group["name"], "exit": options.exit}
                if preshared_key := _preshared_key(section):
                    preshared_keys.append(f"{fields['key']}\t{preshared_key}\n")
                devices[fields["name"].lower()] = Row(section.line, "device", fields)
        except ValueError as error:
            plan.mistakes.append(Mistake(section.line, str(error)))
    if preshared_keys:
        plan.secrets[Path(name_of(tenant), PRESHARED_KEYS_FILE)] = "".join(preshared_keys)
    routes = [route for row in devices.values() for route in row.fields["routes"]]
    networks = list(dict.fromkeys([*group["prefixes"], *routes]))
    line = hubs[0].line
    plan.rows += (
        Row(line, "tenant", {"name": tenant, "networks": networks, "peers": len(devices) + 1}),
        Row(line, "group", group | {"tenant": tenant}),
        *devices.values(),
    )
    return plan


def _sections(text: str, plan: Plan) -> list[_Section]:
    sections: list[_Section] = []
    comments: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        content, _, comment = line.strip().partition("#")
        comment = comment.strip("# \t")
        if _KEY.search(comment) and not _NO_NAME.match(comment):
            comment = ""
        if header := SECTION.match(line):
            below = [comment] if comment else []
            sections.append(_Section(number, header[1].lower(), comments, below))
            comments = []
        elif not content:
            comments = [] if _NO_NAME.match(comment) else [*comments, *filter(None, [comment])]
        elif sections and "=" in content:
            key, _, value = content.partition("=")
            if not sections[-1].values:
                sections[-1].below += comments
            sections[-1].values.setdefault(key.strip().lower(), []).append(value.strip())
            comments = []
        else:
            plan.mistakes.append(
                Mistake(number, "this is neither KEY = VALUE in a section, nor one")
            )
    return sections


def _group(hub: _Section, options: Options, plan: Plan, folder: Path) -> dict[str, Any]:
    """Return the API's fields of the hub's group, and keep its private key. Raises ValueError."""
    port = hub.one("ListenPort") or ""
    if not (
        hub.each("Address") and port.isascii() and port.isdigit() and len(port) <= len("65535")
    ):
        raise ValueError("a hub has the lines Address and ListenPort; is this a client's file?")
    networks = [ip_interface(address).network for address in hub.each("Address")]
    if any(network.num_addresses == 1 for network in networks):
        raise ValueError("Address must have the length of the hub's network, as in 10.8.0.1/24")
    key = options.gateway_key
    if (text := hub.one("PrivateKey")) is not None:
        try:
            private_key = PrivateKey.parse(text)
        except ValueError:
            raise ValueError("PrivateKey is not 44 characters of base64") from None
        if key not in (None, str(private_key.public)):
            raise ValueError("--gateway-key does not belong to this PrivateKey; leave it out")
        key = str(private_key.public)
        plan.secrets[folder / KEY_FILE] = f"{private_key.encode()}\n"
    if key is None:
        raise ValueError("the line PrivateKey is missing, so give --gateway-key: the public key")
    if options.address is None:
        raise ValueError("give --address: that of the hub's uplink, at which its peers reach it")
    if any(hook in hub.values for hook in _HOOKS):
        plan.warnings.append("nothing will run the hub's PostUp and PostDown; --exit replaces NAT")
    return {
        "name": options.group or DEFAULT_GROUP,
        "prefixes": [*map(str, networks), *(str(parse_network(each)) for each in options.prefixes)],
        "address": options.address,
        "port": int(port),
        "gateway_key": key,
        "exit": options.exit,
    }


def _device(peer: _Section, pools: list[IPNetwork], taken: dict[str, Row]) -> dict[str, Any]:
    """Return the API's fields of a peer's device. Raises ValueError."""
    try:
        key = PublicKey.parse(peer.one("PublicKey") or "")
    except ValueError:
        peer.one("PublicKey")  # A second one has a better message.
        raise ValueError("PublicKey is missing, or is not 44 characters of base64") from None
    try:
        allowed = list(map(parse_network, peer.each("AllowedIPs")))
    except ValueError as error:
        raise ValueError(f"AllowedIPs: {error}; a peer's own address ends in /32 or /128") from None
    if any(network.prefixlen == 0 for network in allowed):
        raise ValueError("AllowedIPs: has a default route; is this a client's file, or an uplink?")
    addresses = [network.network_address for network in allowed if network.num_addresses == 1]
    if not any(address in pool for address in addresses for pool in pools):
        raise ValueError("AllowedIPs: has no single address in the hub's network")
    suffix = name_of(str(addresses[0]).replace(".", "-").replace(":", " "))
    typed = peer.typed_name or ""
    name = f"peer-{suffix}"
    with suppress(ValueError):  # The description keeps a comment that gives no name.
        name = name_of(typed)
    if name.lower() in taken:
        name = f"{name[: 62 - len(suffix)]}-{suffix}"
    return {
        "name": name,
        "description": "" if typed == name else " ".join(typed.split())[:200],
        "key": str(key),
        "prefixes": list(map(str, addresses)),
        "routes": [str(network) for network in allowed if network.num_addresses > 1],
    }


def _preshared_key(peer: _Section) -> str | None:
    text = peer.one("PresharedKey")
    try:
        if text is not None:
            PresharedKey.parse(text)
    except ValueError:
        raise ValueError("PresharedKey is not 44 characters of base64") from None
    return text
