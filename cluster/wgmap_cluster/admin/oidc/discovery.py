"""The endpoint URLs of an identity provider (OIDC Discovery 1.0). No I/O, and no slow imports."""

import json
import re
from contextlib import suppress
from typing import Any, NamedTuple

SETTINGS_PATH = "/sign-in"  # Here a server names its provider to clients that have no token yet.
MAX_DOCUMENT_BYTES = 256 * 1024  # of any answer of a provider
MAX_ID_TOKEN_BYTES = 16 * 1024  # Entra ID lists up to 200 groups, which take 11 KB.
# The host becomes a part of the web UI's Content-Security-Policy, so it has no separators.
_HTTPS_URL = re.compile(r"https://[A-Za-z0-9.:\[\]_-]+(/[!-~]*)?")


class Endpoints(NamedTuple):
    """The URLs of an OpenID Connect provider, named as in its discovery document."""

    jwks_uri: str
    authorization_endpoint: str
    token_endpoint: str
    device_authorization_endpoint: str = ""
    revocation_endpoint: str = ""


def document_url(issuer: str) -> str:
    """Return the URL of a provider's discovery document."""
    return f"{issuer.rstrip('/')}/.well-known/openid-configuration"


def parse_object(body: bytes) -> dict[str, Any]:
    """Decode the JSON object in an identity provider's response; raises ValueError."""
    with suppress(RecursionError, ValueError):
        if isinstance(document := json.loads(body), dict):
            return document
    raise ValueError("its answer is not a JSON object")


def parse(document: dict[str, object], issuer: str) -> Endpoints:
    """Check a provider's discovery document, and return its endpoint URLs; raises ValueError."""
    if document.get("issuer") != issuer:
        raise ValueError(f"it calls itself {document.get('issuer')!r:.200}; see the setting issuer")
    urls = {}
    for name in Endpoints._fields:
        url = document.get(name)
        if isinstance(url, str) and _HTTPS_URL.fullmatch(url):
            urls[name] = url
        elif name not in Endpoints._field_defaults:
            raise ValueError(f"its {name} is not an https URL")
    return Endpoints(**urls)
