"""Renders the configuration files of devices and agents from a server's untrusted answer.

Root installs these files on other machines. So a server must not be able to inject a command into a
device's file, or into an agent's file a path or a setting that gives the host's consent.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any, TypeAlias

from pydantic import StringConstraints

from wgmap.config import Section, check, parse, to_toml
from wgmap.errors import ConfigError, WgmapError
from wgmap.identifiers import TenantId
from wgmap_cluster.peer_config.device_file import (
    MTU,
    DeviceFile,
    DnsChoice,
    DnsServers,
    Mtu,
    choose_dns,
)

# A name, key, address, prefix or endpoint. The agent parses it when it reads its file.
_Word: TypeAlias = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.:/+=\[\]-]+$")]


class _Agent(Section):
    name: _Word
    tenant: _Word
    instance_id: TenantId
    prefixes: list[_Word]
    overlay: list[_Word]


class _Names(Section):
    domain: _Word


class _Control(Section):
    prefix: _Word
    cluster_key: _Word | None = None


class _Server(Section):
    name: _Word
    control_key: _Word
    endpoint: _Word
    other_endpoints: list[_Word] | None = None
    control_address: _Word


class _AgentFile(Section):
    """The settings that a server may put into an identity file; none for a plain LISP client.

    They are those of ``agent_config.render_identity``.
    """

    agent: _Agent | None = None
    names: _Names | None = None
    control: _Control | None = None
    server: list[_Server] | None = None


class FileOptions(Section):
    """The options --dns, --no-dns and --mtu, which only change how a device's file is printed."""

    dns: DnsServers
    no_dns: bool
    mtu: Mtu = MTU

    @property
    def dns_choice(self) -> DnsChoice:
        """The choice of DNS servers. Raises ConfigError if the options contradict each other."""
        return choose_dns(self.dns, no_dns=self.no_dns)


def parse_file_options(options: dict[str, Any]) -> FileOptions:
    """Parse the given options of a device's file. Raises ConfigError."""
    parsed = check(options, FileOptions, "the body")
    choose_dns(parsed.dns, no_dns=parsed.no_dns)
    return parsed


def device_file(view: Mapping[str, Any]) -> DeviceFile:
    """Parse the values of a device's configuration in a server's answer. Raises WgmapError."""
    try:
        return check(view.get("file", {}), DeviceFile, "the device's file")
    except ConfigError as error:
        raise _refusal(error) from error


def agent_file(text: str) -> str:
    """Validate a server's identity file (TOML), and render it again locally. Raises WgmapError."""
    try:
        settings = parse(text.encode(errors="replace"), _AgentFile, "the agent's file")
    except ConfigError as error:
        raise _refusal(error) from error
    comments = "".join(re.findall(r"^#[ -~]*\n", text, re.MULTILINE))
    tables = to_toml(settings.model_dump(exclude_none=True))
    return f"{comments}\n{tables}" if tables else comments


def _refusal(error: ConfigError) -> WgmapError:
    return WgmapError(
        f"no file is printed, because the server's answer is invalid: {str(error)!a};"
        " if the server has the release of this program, examine it for a break-in"
    )
