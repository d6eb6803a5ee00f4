"""Caches the OpenID Connect provider's endpoint URLs and signing keys (JWKS).

A request with a known key or an API token never waits for the provider. Other requests can cause a
fetch, within the global rate limit FETCHES.
"""

import asyncio
import ssl
from typing import Any, NoReturn
from urllib.parse import urlsplit

import aiohttp

from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.errors import UnavailableError
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.admin.oidc import discovery, id_tokens
from wgmap_cluster.config import OidcSection, UsersSection

REFRESH_S = 300.0  # A key that the provider withdraws stays valid for this long.
MAX_KEY_AGE_S = 86_400.0  # Otherwise a thief of a key could keep it valid by blocking the provider.
FETCHES = Rate(per_s=0.1, burst=2)
FETCH_TIMEOUT_S = 4.0  # for both documents
_LOG = Logger("admin.oidc")


class Provider:
    """A server's cache of the OpenID Connect provider's endpoints and signing keys."""

    def __init__(self, config: OidcSection | UsersSection) -> None:
        self.config = config
        self._endpoints: discovery.Endpoints | None = None
        self._keys: id_tokens.Keys = {}
        self._fetched_at = 0.0
        self._has_failed = False  # in the last fetch
        self._fetches = RateLimiter(FETCHES)
        self._fetching = asyncio.Lock()

    @property
    def keys(self) -> id_tokens.Keys:
        """The keys that may sign ID tokens."""
        return self._keys if now() - self._fetched_at < MAX_KEY_AGE_S else {}

    @property
    def origins(self) -> list[str]:
        """The origins at which the web UI fetches and revokes its tokens, if they are known."""
        if self._endpoints is None:
            return []
        urls = (self._endpoints.token_endpoint, self._endpoints.revocation_endpoint)
        return sorted({f"https://{urlsplit(url).netloc}" for url in urls if url})

    async def client_settings(self) -> dict[str, str]:
        """Return the public values with which a client signs in. Raises UnavailableError."""
        if self._endpoints is None:
            await self.refresh()
        assert self._endpoints is not None, "a fetch has succeeded"
        acr = self.config.acr if isinstance(self.config, UsersSection) else None
        return {
            **({"acr_values": acr} if acr else {}),
            "issuer": self.config.issuer,
            "client_id": self.config.client_id,
            "scope": " ".join(dict.fromkeys(("openid", *self.config.scopes))),
            "authorization_endpoint": self._endpoints.authorization_endpoint,
            "token_endpoint": self._endpoints.token_endpoint,
            "revocation_endpoint": self._endpoints.revocation_endpoint,
        }

    async def run(self) -> NoReturn:
        """Fetch the keys periodically, until cancelled."""
        while True:
            await self._fetch_if_allowed()
            await asyncio.sleep(REFRESH_S)

    async def refresh(self) -> None:
        """Fetch the keys, unless rate-limited. Raises UnavailableError if the last fetch failed."""
        await self._fetch_if_allowed()
        if self._has_failed:
            raise UnavailableError(
                f"this server gets no keys from {self.config.issuer}, and its journal says why;"
                " API tokens and the admin socket still work"
            )

    async def _fetch_if_allowed(self) -> None:
        async with self._fetching:
            if not self._fetches.allows(None, now()):
                return
            self._has_failed = True
            try:
                await asyncio.wait_for(self._fetch(), FETCH_TIMEOUT_S)
            except (OSError, ValueError, aiohttp.ClientError) as error:
                reason = str(error) or "no answer in time"
                _LOG.warning("no keys from the provider", issuer=self.config.issuer, reason=reason)
            else:
                self._has_failed = False

    async def _fetch(self) -> None:
        issuer = self.config.issuer
        try:
            tls = await asyncio.to_thread(ssl.create_default_context, cafile=self.config.ca)
        except OSError as error:
            raise ValueError(f"the file of ca: {error}") from error
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as session:
            endpoints = discovery.parse(await _get(session, discovery.document_url(issuer)), issuer)
            self._keys = id_tokens.parse_keys(await _get(session, endpoints.jwks_uri))
        self._endpoints = endpoints
        self._fetched_at = now()


async def _get(session: aiohttp.ClientSession, url: str) -> dict[str, Any]:
    """Fetch a JSON object. A redirection is an error, because it could lead away from TLS."""
    body = bytearray()
    async with session.get(url, allow_redirects=False) as response:
        if response.status != 200:
            raise ValueError(f"{url} answers with the status {response.status}")
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > discovery.MAX_DOCUMENT_BYTES:
                raise ValueError(f"{url} has more than {discovery.MAX_DOCUMENT_BYTES} bytes")
    return discovery.parse_object(bytes(body))
