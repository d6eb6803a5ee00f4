"""Chooses how a command changes peers: with certificates if $WGMAP_TRUST is set, or without."""

import os
from pathlib import Path

from wgmap.cli.api_client import Client
from wgmap_cluster.cli.trust.registrar import TRUST_VARIABLE, Registrar


def trust_directory() -> Path | None:
    """Return the signing key's directory from $WGMAP_TRUST, or None if that is not set."""
    name = os.environ.get(TRUST_VARIABLE)
    return Path(name) if name else None


def registrar_for(client: Client, tenant: str | None) -> Registrar:
    """Return the ``Registrar`` that sends changes of peers to the API. Raises ConfigError.

    If $WGMAP_TRUST is set, it also signs their certificates.
    """
    directory = trust_directory()
    if directory is None:
        return Registrar(client, tenant)
    from wgmap_cluster.cli.trust.signing import open_registrar  # noqa: PLC0415  # slow to import

    return open_registrar(client, directory, tenant)
