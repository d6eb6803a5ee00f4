"""``wgmap trust``: the signing key of a tenant, in the directory $WGMAP_TRUST."""

from pathlib import Path
from typing import Any

import click

from wgmap.cli.api_client import Client
from wgmap.errors import ConfigError, ExitCode
from wgmap_cluster.cli.command import Report, given, tenant_option, with_client
from wgmap_cluster.cli.tables import format_fields
from wgmap_cluster.cli.trust.environment import trust_directory
from wgmap_cluster.cli.trust.registrar import TRUST_VARIABLE

INIT_FIELDS = {name: name for name in ("tenant", "key", "overlay", "pool", "domain", "fence")}
MAX_NAMES = 10  # in a line; --json has all
LISTS = {
    "forgotten": "forgotten, because the servers lack them or their invitations ended unused",
    "taken_back": "taken back from the servers, because the ledger was restored",
    "invited": "still invited, so that no later certificate can end yet",
    "unknown": "not in the ledger, so delete them or invite them again",
    "unproven": "without a proof at the servers, so keep their used invitations secret",
    "other_fence": "signed with another fence than their tags say",
}


@click.group()
def trust() -> None:
    """Manage a tenant's CA, so hosts need not trust the servers.

    The key and its ledger are in the directory $WGMAP_TRUST. Keep it off the map servers.
    """


@trust.command("init")
@click.option("--fence", metavar="KEY", help="Isolate peers whose values of this tag differ.")
@click.option(
    "--overlay", multiple=True, metavar="PREFIX", help="The tenant's overlay. Repeatable."
)
@click.option("--pool", multiple=True, metavar="PREFIX", help="The tenant's pool. Repeatable.")
@click.option("--domain", metavar="DOMAIN", help="The tenant's domain. Empty is the default.")
@click.option("--new-key", is_flag=True, help="Continue although another key has signed peers.")
@click.option("--gateway-key", metavar="KEY", help="Use the shared gateway with this public key.")
@click.option(
    "--device-pool",
    multiple=True,
    metavar="PREFIX",
    help="The tenant's device pool there. Repeatable. Default: the overlay's last /24.",
)
@tenant_option
@with_client
def init(
    client: Client, gateway_key: str | None, device_pool: tuple[str, ...], **options: Any
) -> Report:
    """Create a signing key, and record the tenant's overlay, pool and domain.

    The first run takes these settings from the servers. After you have changed one, run this again
    with the new value, and then `wgmap trust renew`. The key is kept.
    """
    from wgmap_cluster.cli.trust import gateway, settings, signing  # noqa: PLC0415  # slow

    if device_pool and gateway_key is None:
        raise ConfigError("--device-pool needs --gateway-key")
    path = _directory()
    view = settings.initialize(client, path, given(options))
    warnings = []
    if gateway_key is not None:
        registrar = signing.open_registrar(client, path, None)
        warnings = gateway.place(registrar, gateway_key, device_pool)
    notice = f"check these values, which certificates will have, and back {path} up"
    return Report(view, format_fields(view, INIT_FIELDS), notice=notice, warnings=warnings)


@trust.command("renew")
@click.option("--yes", is_flag=True, help="Forget even more than a tenth of the ledger's peers.")
@with_client
def renew(client: Client, yes: bool) -> Report:
    """Renew all peers' certificates. After two runs, hosts reject every older certificate.

    Peers that the servers no longer list are removed from the ledger. Run this first after a
    restore of the ledger or of the cluster. The exit code is 1 if the servers have refused or
    withheld a certificate.
    """
    from wgmap_cluster.cli.trust import renewal, settings, signing  # noqa: PLC0415  # slow

    registrar = signing.open_registrar(client, _directory(), None)
    registrar.check_tenant()
    own = registrar.signer.ledger.settings
    settings.check_agreement(own, settings.fetch_settings(client, own.tenant))
    outcome = renewal.Renewal(registrar).run(may_forget_many=yes)
    view = vars(outcome)
    lines = [f"{outcome.renewed} renewed"]
    for field, meaning in LISTS.items():
        if names := view[field]:
            lines.append(f"{len(names)} {meaning}: {' '.join(names[:MAX_NAMES])}")
    warnings = [f"{name} is not renewed: {reason}" for name, reason in outcome.failed.items()]
    exit_code = ExitCode.FAILED if warnings else ExitCode.OK
    return Report(view, "\n".join(lines), exit_code, warnings=warnings)


def _directory() -> Path:
    path = trust_directory()
    if path is None:
        raise ConfigError(f"set ${TRUST_VARIABLE} to the directory of the tenant's signing key")
    return path
