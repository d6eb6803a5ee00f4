"""An OpenID Connect provider that signs whatever a test asks for."""

from datetime import UTC, datetime
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from wgmap_cluster.admin.oidc import discovery

KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("first", "second")}


class Issuer:
    """An OIDC provider that serves its discovery document and its JWKS as one JSON object."""

    def __init__(self) -> None:
        self.url = ""
        self.key = "first"
        self.fetches = 0
        self.is_down = False

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.fetches += request.path == "/jwks_uri"
        urls = {name: f"{self.url}/{name}" for name in discovery.Endpoints._fields}
        key = ECAlgorithm.to_jwk(KEYS[self.key].public_key(), as_dict=True) | {"kid": self.key}
        document = {"issuer": self.url, **urls, "keys": [key]}
        return web.json_response(document, status=502 if self.is_down else 200)

    def token(self, key: str = "first", header: Any = None, **changes: Any) -> str:
        claims = {
            "iss": self.url,
            "aud": "wgmap",
            "sub": "1",
            "iat": from_now(0),
            "exp": from_now(600),
            "email": "ada@example.net",
            "email_verified": True,
            "groups": ["network-admins"],
        } | changes
        given = {name: value for name, value in claims.items() if value is not None}
        signer = jwt.Key.load(KEYS[key], "ES256")
        return jwt.encode(given, signer, "ES256", {"kid": key} | (header or {}))


def from_now(seconds: int) -> int:
    return int(datetime.now(UTC).timestamp()) + seconds
