"""The sign-in guide's configuration, for a provider on loopback."""

import tomllib
from pathlib import Path

from support.documents import pages
from wgmap_cluster.config import OidcSection, UsersSection


def guide_block(language: str, page: str = "operate/sign-in") -> str:
    return pages.read(page).partition(f"```{language}\n")[2].partition("```")[0]


def guide_section(issuer: str, ca: Path) -> OidcSection:
    values = tomllib.loads(guide_block("toml"))["admin"]["oidc"]
    return OidcSection.model_validate(values | {"issuer": issuer, "ca": ca})


def users_section(issuer: str, ca: Path) -> UsersSection:
    values = tomllib.loads(guide_block("toml", "customers/mfa"))["admin"]["users"]
    return UsersSection.model_validate(values | {"issuer": issuer, "ca": ca})
