"""``wgmap policy``: check, compare, apply, show, remove and explain access rules."""

from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import click

from wgmap.cli.api_client import Client, with_query
from wgmap.cli.output import bad, good, warn
from wgmap.cli.program import PATH, print_result
from wgmap.errors import ConfigError, ExitCode, NotFoundError
from wgmap.inputs import read_text
from wgmap_cluster.cli.command import (
    Report,
    confirm,
    confirmed_report,
    given,
    repeatable,
    tenant_option,
    with_client,
    yes_option,
)

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.policies import DiffView, PolicyView, TagDiffView, WhyView
    from wgmap_cluster.policy.file import Checked

MAX_PRINTED = 50  # pairs, and rules of each kind; --json has more
_PATH = "/v1/policy"
file_argument = click.argument("file", type=PATH, help="The policy in TOML; - is standard input.")


@click.group("policy")
def policy() -> None:
    """Manage the ACL: which peers may connect to which.

    Without a policy every peer of a tenant reaches every other. With one, only what a rule
    allows.
    """


@policy.command("check")
@file_argument
def check_policy(file: Path) -> None:
    """Check a policy file and run its tests, without a server."""
    document, checks = _read(file)
    rules = len(document.rule_set.rules)
    text = f"{file} is valid: {_count(rules, 'rule')}, {_count(checks, 'check')} passed"
    print_result({"rules": rules, "checks": checks}, text, indent=2)


@policy.command("diff")
@file_argument
@tenant_option
@with_client
def diff_policy(client: Client, file: Path, tenant: str | None) -> Report:
    """Show the rules that a file would change, and the connected peers that it would cut off."""
    view = _diff(client, _read(file).document.text, tenant)
    return Report(view, "\n".join(_format_diff(view)))


@policy.command("apply")
@file_argument
@tenant_option
@yes_option
@with_client
def apply_policy(client: Client, file: Path, tenant: str | None, yes: bool) -> Report:
    """Check a policy file, show its differences, and apply it.

    Nothing is changed if another policy was applied since the comparison. The exit code is 3 if a
    server has not confirmed the change.
    """
    text = _read(file).document.text
    view = _diff(client, text, tenant)
    if view["changed"]:
        client.progress.stop()
        click.echo("\n".join(_format_diff(view)), err=True)
        confirm(client, "Apply this policy?", yes=yes)
    path = with_query(_PATH, {"tenant": view["tenant"]})
    with repeatable():
        result = client.change("PUT", path, {"text": text}, view["etag"])
    return confirmed_report(result | {"diff": view}, "in force")


@policy.command("show")
@tenant_option
@with_client
def show_policy(client: Client, tenant: str | None) -> Report:
    """Print the policy that is in force, as it was written."""
    view: PolicyView = client.get(_PATH, given({"tenant": tenant}))
    if view["text"] is None:
        raise NotFoundError("this tenant has no policy, so every peer reaches every other")
    return Report(view, view["text"].removesuffix("\n"))


@policy.command("remove")
@tenant_option
@yes_option
@with_client
def remove_policy(client: Client, tenant: str | None, yes: bool) -> Report:
    """Remove the policy, so that every peer reaches every other again."""
    path = with_query(_PATH, given({"tenant": tenant}))
    etag = client.read_etag(path)
    confirm(client, "Remove the policy, and let every peer reach every other?", yes=yes)
    return confirmed_report(client.change("DELETE", path, {}, etag), "removed")


@policy.command("why")
@click.argument("source", help="Name or overlay address of the host that connects.")
@click.argument(
    "destination",
    help="Name or address, optionally with a port: db1:5432, db1:udp/53, db1:icmp, [fd66::1]:22.",
)
@click.option("--exit", "exit_node", metavar="NAME", help="The exit node, for a public address.")
@tenant_option
@with_client
def explain_connection(
    client: Client, source: str, destination: str, exit_node: str | None, tenant: str | None
) -> Report:
    """Name the rule that allows a connection, or the nearest rules and what they lack.

    The exit code is 1 if the connection is denied.
    """
    name, service = _split_destination(destination)
    query = {"source": source, "destination": name, "service": service, "tenant": tenant}
    view: WhyView = client.get(f"{_PATH}/why", given({**query, "exit_node": exit_node}))
    verdict, *reasons = describe_decision(view)
    text = "\n  ".join([good(verdict) if view["allowed"] else bad(verdict), *reasons])
    return Report(view, text, ExitCode.OK if view["allowed"] else ExitCode.FAILED)


def describe_decision(view: "WhyView") -> list[str]:
    """Format the ACL's verdict on a connection, with its exception or the nearest rules."""
    if view["exception"] and not view["allowed"]:
        return [f"denied: {view['exception']}"]
    if not view["has_policy"]:
        return ["allowed: this tenant has no policy"]
    if view["allowed"]:
        verdict = f"allowed by {', '.join(view['rules'])}" if view["rules"] else "allowed: one peer"
        return [verdict, f"but {view['exception']}"] if view["exception"] else [verdict]
    service = view["service"] or "anything"
    verdict = f"denied: no rule lets {view['source']} open {service} at {view['destination']}"
    return [verdict, *(f"{near['rule']}: {'; '.join(near['lacks'])}" for near in view["nearest"])]


def _split_destination(text: str) -> tuple[str, str | None]:
    """Split HOST[:SERVICE], where a bare number is a TCP port."""
    try:
        return str(ip_address(text.removeprefix("[").removesuffix("]"))), None
    except ValueError:
        name, separator, service = text.rpartition(":")
    if not separator:
        return text, None
    return name.strip("[]"), f"tcp/{service}" if service.isdigit() else service


def _read(path: Path) -> "Checked":
    """Read and check a policy file. Raises ConfigError."""
    from wgmap_cluster.policy import file  # noqa: PLC0415  # Other commands start faster without.

    text = read_text(path, file.OPERATOR_LIMITS.text_bytes)
    try:
        return file.parse(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def _diff(client: Client, text: str, tenant: str | None) -> "DiffView":
    path = with_query(f"{_PATH}/diff", given({"tenant": tenant}))
    view: DiffView = client.change("POST", path, {"text": text})
    return view


def _format_diff(view: "DiffView") -> Iterator[str]:
    if not view["changed"]:
        yield "this policy is in force already"
    for kind, names in view["rules"].items():
        if names:
            more = f" and {len(names) - MAX_PRINTED} more" if len(names) > MAX_PRINTED else ""
            yield f"{kind}: {', '.join(names[:MAX_PRINTED])}{more}"
    if view["changed"] and not view["loss_count"]:
        examined = view["devices"]["examined"]
        devices = f", nor the {_count(examined, 'device')} examined" if examined else ""
        yield f"no pair of hosts in contact is known to lose anything{devices}"
    yield from format_losses(view)


def format_losses(view: "DiffView | TagDiffView") -> Iterator[str]:
    """Yield a line for each pair of peers that would lose access, and for each warning."""
    for loss in view["losses"][:MAX_PRINTED]:
        keeps = f", keeps {' '.join(loss['keeps'])}" if loss["keeps"] else ""
        pair = f"{loss['source']} -> {loss['destination']}"
        yield f"{bad('cuts')} {pair}: loses {' '.join(loss['loses'])}{keeps}"
    if view["loss_count"] > MAX_PRINTED:
        yield f"... and {view['loss_count'] - MAX_PRINTED} more pairs"
    devices = view["devices"]
    if devices["losing"]:
        yield f"devices that lose access: {devices['losing']} of {devices['total']}"
    if unexamined := devices["total"] - devices["examined"]:
        subject = f"{unexamined} of the {devices['total']} devices were not examined"
        yield f"{warn('warning')}: {subject}, as there are too many pairs; they may lose access"
    if servers := view["unreachable_servers"]:
        yield f"{warn('warning')}: the pairs that only {', '.join(servers)} knows are missing"
    for warning in view["warnings"]:
        yield f"{warn('warning')}: {warning}"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
