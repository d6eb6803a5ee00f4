"""Write docs/reference from the code, and the generated sections of other pages.

It also writes a snapshot of the nftables rules, so that a diff shows what a change does to them.
``--check`` writes nothing, and exits with 1 if a file is out of date.
"""

import inspect
import ipaddress
import json
import re
import sys
import types
import typing
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
import yaml
from prometheus_client.core import Metric
from pydantic import BaseModel
from pydantic.fields import FieldInfo
from reference_nftables import describe_rules
from sections import ROOT, fill_sections, table

from wgmap.addresses import Endpoint, HostPort
from wgmap.cli.exit import EPILOG
from wgmap.cli.program import format_examples, parameter_help, walk
from wgmap.daemon.metrics.families import Catalogue, process_families
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.wg.keys import PublicKey
from wgmap_agent.cli import main as agent_main
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.types import GatewayStatus, Status
from wgmap_agent.host import metrics as agent_metrics
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff
from wgmap_cluster import main as server_main
from wgmap_cluster.admin import metrics as server_metrics
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.fleet import Fleet
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.cli import main as cli_main
from wgmap_cluster.config import ServerConfig, ServerSection
from wgmap_cluster.state.machine import Machine

REFERENCE_DIR = ROOT / "docs/reference"
NFTABLES_SNAPSHOT = ROOT / "tests/snapshots/nftables.md"
GENERATED_NOTICE = "<!-- Made by scripts/reference.py from the code: change it there. -->\n\n"
TYPE_NAMES: dict[object, str] = {
    ClusterKey: "cluster key",
    str: "text",
    int: "whole number",
    float: "number",
    bool: "true or false",
    Path: "path",
    PublicKey: "key",
    Endpoint: "ADDRESS:PORT",
    HostPort: "HOST[:PORT]",
    ipaddress.IPv4Address: "address",
    ipaddress.IPv6Address: "IPv6 address",
    ipaddress.IPv4Network: "prefix",
    ipaddress.IPv6Network: "IPv6 prefix",
    ipaddress.IPv4Interface: "ADDRESS/LENGTH",
    ipaddress.IPv6Interface: "",
    typing.Any: "tables",
    type(None): "",
}
BOUNDS = {"gt": "above", "ge": "from", "lt": "below", "le": "to"}


# ------------------------------------------------------------------------------- configuration


def configuration() -> str:
    """Describe the keys of the server's and the agent's configuration files."""
    return (
        GENERATED_NOTICE
        + "# Configuration\n\nThe configuration files are TOML. An unknown key, or a value out of"
        " range, is an error that names the key. A key without a default is required."
        "\n\n## wgmap-server\n\n"
        + "\n".join(sections(ServerConfig, ""))
        + "\n## wgmap-agent\n\nThe agent combines two files. `identity.toml` in its state"
        " directory comes from `wgmap-agent join` or `wgmap peer add`, has all required keys, and"
        " follows the map servers. `agent.toml` is yours, is optional, and takes precedence.\n\n"
        + "\n".join(sections(AgentConfig, ""))
        + "\n## wgmap-agent supervise\n\n`wgmap-agent enable-shared-gateway` writes this file.\n\n"
        + "\n".join((*sections(SharedGatewayConfig, ""), *subsection("[handoff.TENANT]", Handoff)))
    )


def sections(model: type[BaseModel], path: str) -> Iterator[str]:
    """Yield the table of a section's keys, then a heading and a table for each subsection."""
    rows = []
    subsections: list[tuple[str, type[BaseModel]]] = []
    for name, info in model.model_fields.items():
        section, is_array = _section_model(info.annotation)
        key_path = f"{path}.{name}" if path else name
        if section is None:
            rows.append(
                (f"`{name}`", _describe_type(info), _default(info), _description(key_path, info))
            )
        else:
            subsections.append((f"[[{key_path}]]" if is_array else f"[{key_path}]", section))
    if rows:
        yield table(("key", "value", "default", "meaning"), rows)
    for title, section in subsections:
        yield from subsection(title, section)


def subsection(title: str, model: type[BaseModel]) -> Iterator[str]:
    """Yield the heading of a TOML table, such as "[data]", and then its ``sections``."""
    text = " ".join((model.__doc__ or "").partition(":")[2].split())
    yield f"### `{title}`\n\n{text[:1].upper()}{text[1:]}\n".replace("``", "`")
    yield from sections(model, title.strip("[]"))


def _section_model(annotation: object) -> tuple[type[BaseModel] | None, bool]:
    """Return the model of a field that is a TOML table, and whether it is an array of tables."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation, False
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        models = (_section_model(member)[0] for member in typing.get_args(annotation))
        return next(filter(None, models), None), False
    if typing.get_origin(annotation) is tuple:
        return _section_model(typing.get_args(annotation)[0])[0], True
    return None, False


def _describe_type(info: FieldInfo) -> str:
    kind = _type_name(info.annotation)
    bounds = [
        f"{word} {value:.10g}"
        for name, word in BOUNDS.items()
        for constraint in info.metadata
        if (value := getattr(constraint, name, None)) is not None
    ]
    return f"{kind}, {' '.join(bounds)}" if bounds else kind


def _type_name(annotation: object) -> str:
    if isinstance(annotation, typing.NewType):
        annotation = annotation.__supertype__
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        return _type_name(typing.get_args(annotation)[0])
    if origin is typing.Literal:
        return " or ".join(f"`{value}`" for value in typing.get_args(annotation))
    if origin is dict:
        return f"table of {_type_name(typing.get_args(annotation)[1])}"
    if origin is tuple:
        return f"list of {_type_name(typing.get_args(annotation)[0])}"
    if origin in (typing.Union, types.UnionType):
        names = [_type_name(member) for member in typing.get_args(annotation)]
        if {"address", "prefix"} & set(names):
            names = [name for name in names if not name.startswith("IPv6")]
        return " or ".join(filter(None, names))
    return TYPE_NAMES[annotation]


def _default(info: FieldInfo) -> str:
    if info.is_required():
        return ""
    value = info.default
    if value is None or value in ((), {}):
        return "absent"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


def _description(path: str, info: FieldInfo) -> str:
    if not info.description:
        sys.exit(f"{path} has no description")
    return " ".join(info.description.split())


# ------------------------------------------------------------------------------------- metrics


def metrics() -> str:
    """Describe the metrics of both daemons."""
    agent = agent_metrics.page(Status(registered=False, servers=(), peers=(), counters={}))
    gateway = agent_metrics.gateway_page(GatewayStatus("", "", 0, False, 0, 0, {}))
    replica = ReplicaClient(Path())
    fleet = Fleet(replica.machine)
    server = server_metrics.families(replica, {}, None, fleet, {})
    servers = (server_metrics.RESPONDER, server_metrics.REPLICA, server_metrics.RAFT)
    return (
        GENERATED_NOTICE
        + "# Metrics\n\n`GET /metrics` at `metrics.listen`, in Prometheus' text format, next to"
        " `GET /health/live` and `GET /health/ready` (see [monitoring](../operate/monitoring.md))."
        " A counter starts at 0 when its process starts. Those of several responders are summed,"
        " and go on when one of them restarts. The names in the last column are those of"
        " `GET /v1/counters` and of `wgmap-agent status`.\n\n## wgmap-server\n\n"
        + _metrics([*server, *server_metrics.gateway_families({}), *process_families({})], *servers)
        + "\n## wgmap-server on etcd\n\nThese replace the metrics of Raft.\n\n"
        + _metrics(server_metrics.etcd_families({}, {}), server_metrics.ETCD)
        + "\n## wgmap-agent\n\n"
        + _metrics(agent, agent_metrics.COUNTERS)
        + "\n## wgmap-agent as a gateway\n\nThe counters are under `gateway` in the status.\n\n"
        + _metrics(gateway, agent_metrics.GATEWAY_COUNTERS)
    )


def _metrics(families: Iterable[Metric], *catalogues: Catalogue) -> str:
    sources = {spec.text: spec for catalogue in catalogues for spec in catalogue}
    rows = []
    for family in families:
        source = sources.get(family.documentation)
        suffix = "_total" if family.type == "counter" else ""
        label = f"{{{source.label}}}" if source and source.label else ""
        counter = f"`{source.key}{'*' if source.label else ''}`" if source else ""
        rows.append((f"`{family.name}{suffix}{label}`", family.type, family.documentation, counter))
    return table(("metric", "type", "meaning", "counter"), rows)


# ----------------------------------------------------------------------------------------- API

API = """\
# Admin API

The REST API uses HTTP with JSON, on the admin socket or
[over TLS](../operate/servers.md#open-the-api-to-other-machines)
with a bearer token. `GET /v1/openapi.json` has the schemas, also of events, and the headers of
responses. Errors follow RFC 9457.

- **Warnings.** The response to the confirmation of an upgrade, which ends the way back, has the
  header `Wgmap-Warning`. Until then, a change that needs the newer format gets 409.
- **Paging.** The header `Total-Count` gives the number of results, and `Link` the next page,
  relative to the URL of the request.
- **Conditional changes.** Send the `ETag` of a peer, group, tenant or policy as `If-Match`.
  Every accepted write gives a new one, even if it changes no value. An old one gets 412.
- **Events.** `GET /v1/events?follow=1` streams JSON lines. A client
  [continues](../customers/provisioning.md#follow-the-events) with `Last-Event-ID`.
  One token can hold 8 streams. Tokens share no limit on streams, so one cannot lock out another.
- **Tenants.** A token with a tenant may use only the routes that are marked for tenants, and
  sees only that tenant. Elsewhere `tenant` is a tenant's name. It can be left out if only
  one tenant has a peer of that name; new peers and invitations are then in `default`.
- **Repetitions.** A request without an answer may take effect later, so
  [send `If-Match`](../customers/provisioning.md#repeat-a-request) if it may give a right.
  A change is dropped if its connection is closed before it begins.
- **Rate limits.** A token may send 50 requests per second, on 16 connections; beyond that the
  status is 429. All tokens of a tenant together have twice that, and may send 2 MB on one
  connection.
  A connection without a token is closed after one answer, or after 10 s. A tenant also gets
  429 beyond [its share of the log](quotas.md#tenants).
  `Retry-After` has the seconds to wait.
- **Roles.** Only the methods below exist; there is no `HEAD` or `OPTIONS`. A client of the socket
  has the role `admin`, unless it names a lower one in the header `Wgmap-Role`. The routes of the
  role `gateway` are open to `admin`, and to the token of that seat of a shared gateway. Such a
  token can use no other route. The routes of the role `owner` need the ID token of
  [a device's owner](../customers/mfa.md), which opens no other.

"""


def api() -> str:
    """Describe the routes of the admin API."""
    config = ServerConfig(server=ServerSection(name="ms1", state_dir=Path()))
    admin_api = AdminApi(config, Machine(), None, None, None)  # type: ignore[arg-type]  # no request is served
    rows = []
    for route in admin_api.routes():
        summary = " ".join((route.function.__doc__ or "").partition("\n")[0].split())
        query = ", ".join(
            f"`{name}`" for name in route.parameters.model_fields if f"{{{name}}}" not in route.path
        )
        body = f"`{route.hints['body'].__name__}`" if "body" in route.hints else ""
        cells = (f"`{route.method}`", f"`{route.path}`", route.audience)
        tenants = "yes" if route.is_for_tenants else "no"
        rows.append((*cells, tenants, summary.replace("``", "`"), query, body))
    head = ("method", "path", "role", "tenants", "what", "query", "body")
    return GENERATED_NOTICE + API + table(head, sorted(rows, key=lambda row: row[1]))


# -------------------------------------------------------------------------------- command line

CLI = f"""\
# Command line

{EPILOG}

`--socket` and `--json` can come before or after the command. To give several values, repeat the
option. In JSON, unknown values are null, never absent.
Errors go to standard error. `WG_COLOR_MODE` (`auto`, `always`, `never`) controls
colours, and `WG_HIDE_KEYS=always` hides keys.
"""


def cli() -> str:
    """Describe the commands of the three programs."""
    parts = [GENERATED_NOTICE + CLI]
    for program in (cli_main.program, agent_main.program, server_main.program):
        for context in walk(program):
            parts += _describe_command(context)
    return "\n".join(parts)


def _describe_command(context: click.Context) -> Iterator[str]:
    rows = [(f"`{usage}`", text) for usage, text in parameter_help(context)]
    examples = format_examples(context)
    if isinstance(context.command, click.Group) and not (rows or examples):
        return
    level = "##" if context.parent is None else "###"
    yield f"{level} {context.command_path}\n\n{inspect.cleandoc(context.command.help or '')}\n"
    if rows:
        yield table(("argument", "meaning"), rows)
    if examples:
        yield f"```text\n{examples}\n```\n"


# ------------------------------------------------------------------------------------- Ansible


def ansible() -> str:
    """Describe the variables of each Ansible role."""
    parts = [
        GENERATED_NOTICE
        + "# Ansible variables\n\nSet them in the [inventory](../deploy/ansible.md#deploy).\n"
    ]
    for role in sorted((ROOT / "deploy/ansible/roles").iterdir()):
        specs = yaml.safe_load((role / "meta/argument_specs.yml").read_text())["argument_specs"]
        defaults = yaml.safe_load((role / "defaults/main.yml").read_text())
        [options] = (entry["options"] for entry in specs.values())
        rows = []
        for name, option in options.items():
            missing = "required" if option.get("required") else "absent"
            default = f"`{json.dumps(defaults[name])}`" if name in defaults else missing
            kind = " or ".join(option.get("choices", [option["type"]]))
            meaning = re.sub(r"\b[COV]\((.*?)\)", r"`\1`", " ".join(option["description"].split()))
            rows.append((f"`{name}`", kind, default, meaning))
        parts += f"## {role.name}\n", table(("variable", "type", "default", "meaning"), rows)
    return "\n".join(parts)


@click.command()
@click.option("--check", is_flag=True, help="Write nothing, and fail if a file is out of date.")
def main(check: bool) -> None:
    """Write the reference pages, the generated sections of other pages, and the snapshot."""
    written_by_hand = (ROOT / "README.md", *REFERENCE_DIR.parent.rglob("*.md"))
    pages = {path: fill_sections(path.read_text()) for path in written_by_hand}
    for generate in (configuration, metrics, api, cli, ansible):
        pages[REFERENCE_DIR / f"{generate.__name__}.md"] = generate()
    pages[NFTABLES_SNAPSHOT] = GENERATED_NOTICE + describe_rules()
    stale = [path for path, text in pages.items() if not path.exists() or path.read_text() != text]
    if check and stale:
        sys.exit(f"out of date, run scripts/reference.py: {', '.join(map(str, stale))}")
    for path in stale:
        path.write_text(pages[path])


if __name__ == "__main__":
    main()
