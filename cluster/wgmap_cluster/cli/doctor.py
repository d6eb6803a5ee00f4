"""``wgmap doctor``. The checks themselves are in ``doctor_checks``."""

from pathlib import Path

import click

from wgmap.cli.api_client import Client, SocketTarget
from wgmap.cli.checks import Finding, exit_code, format_findings
from wgmap.cli.program import PATH
from wgmap_cluster.cli.command import Report, with_client

DEFAULT_CONFIG = Path("/etc/wgmap/server.toml")


@click.command()
@click.option(
    "--config",
    type=PATH,
    default=DEFAULT_CONFIG,
    show_default=True,
    metavar="FILE",
    help="Configuration file of the server.",
)
@with_client
def doctor(client: Client, config: Path) -> Report:
    """Check this host, its server and the cluster.

    Each warning and failure comes with a suggested fix. The exit code is 1 if a check fails.
    """
    from wgmap_cluster.cli import doctor_checks  # noqa: PLC0415  # slow to import

    findings = list[Finding]()
    if isinstance(client.targets[0], SocketTarget):  # With --server, this host is no server.
        client.progress.say("checking this host")
        findings += doctor_checks.check_host()
        client.progress.say("checking the server")
        findings += doctor_checks.check_server(config)
    client.progress.say("checking the cluster")
    findings += doctor_checks.check_cluster(client)
    value = [finding._asdict() for finding in findings]
    return Report(value, format_findings(findings), exit_code(findings))
