"""Renders an agent's configuration file from a server's untrusted answer.

Root installs this file on another machine. So a server must not be able to put a path into it, or a
setting that gives the host's consent.
"""

import re
from typing import Annotated, TypeAlias

from pydantic import StringConstraints

from wgmap.config import Section, parse, to_toml
from wgmap.errors import ConfigError
from wgmap.identifiers import TenantId
from wgmap_cluster.cli.command import invalid_answer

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


def agent_file(text: str) -> str:
    """Validate a server's identity file (TOML), and render it again locally. Raises WgmapError."""
    try:
        settings = parse(text, _AgentFile, "the agent's file")
    except ConfigError as error:
        raise invalid_answer(error) from error
    comments = "".join(re.findall(r"^#[ -~]*\n", text, re.MULTILINE))
    tables = to_toml(settings.model_dump(exclude_none=True))
    return f"{comments}\n{tables}" if tables else comments
