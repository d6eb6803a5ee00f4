"""The sign-in guide's configuration, for a provider on loopback."""

import tomllib
from pathlib import Path

from support.documents import pages
from wgmap_cluster.config import OidcSection


def guide_block(language: str) -> str:
    return pages.read("operate/sign-in").partition(f"```{language}\n")[2].partition("```")[0]


def guide_section(issuer: str, ca: Path) -> OidcSection:
    values = tomllib.loads(guide_block("toml"))["admin"]["oidc"]
    return OidcSection.model_validate(values | {"issuer": issuer, "ca": ca})
