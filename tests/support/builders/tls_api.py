"""An in-memory cluster that serves the admin API over TLS, in the test's event loop."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from support.builders import tls
from support.builders.admin_cluster import Cluster, found
from support.builders.state_machine import ORIGIN
from support.ports import free_port
from wgmap.addresses import Endpoint
from wgmap.identifiers import TenantId
from wgmap.protocol.shared_gateways import MACHINE_VERSION, VERSION_HEADER
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.config import AdminSection, OidcSection, UsersSection
from wgmap_cluster.state.commands import CreateToken
from wgmap_cluster.state.rows import Role

MACHINE_HEADERS = {VERSION_HEADER: str(MACHINE_VERSION)}  # as a shared gateway sends them


@dataclass
class Opened:
    """A listening server, with one token for each role."""

    cluster: Cluster
    url: str
    trusting: ssl.SSLContext
    tokens: dict[str, str]

    @property
    def port(self) -> int:
        return int(self.url.rpartition(":")[2])

    def session(self, token: str) -> aiohttp.ClientSession:
        """Return a session that sends this token, and keeps its connection."""
        connector = aiohttp.TCPConnector(ssl=self.trusting)
        headers = {"Authorization": f"Bearer {token}"}
        return aiohttp.ClientSession(self.url, connector=connector, headers=headers)

    async def ask(self, method: str, path: str, token: str | None, **more: Any) -> tuple[int, Any]:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        connector = aiohttp.TCPConnector(ssl=self.trusting)
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            session.request(method, self.url + path, headers=headers, **more) as response,
        ):
            self.headers = response.headers
            return response.status, await response.json()

    async def text(self, path: str, token: str) -> str:
        """Return the body of a GET, whatever its status and type."""
        headers = {"Authorization": f"Bearer {token}"}
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=self.trusting)) as session,
            session.get(self.url + path, headers=headers) as response,
        ):
            return await response.text()


def section(
    files: tls.Files, port: int, oidc: OidcSection | None = None, users: UsersSection | None = None
) -> AdminSection:
    return AdminSection(
        listen=Endpoint.parse(f"127.0.0.1:{port}"),
        certificate=files.certificate,
        key=files.key,
        oidc=oidc,
        users=users,
    )


async def issue(cluster: Cluster, name: str, role: Role, tenant: TenantId | None = None) -> str:
    """Commit a new API token to the log, and return its text."""
    text, token = tokens.make(name, role, tenant)
    await cluster.apply(CreateToken(token, ORIGIN))
    return text


@asynccontextmanager
async def opening(
    directory: Path, oidc: OidcSection | None = None, users: UsersSection | None = None
) -> AsyncIterator[Opened]:
    files = tls.make(directory)
    port = free_port()
    cluster = await found(directory / "admin.sock")
    issued = {name: await issue(cluster, name, role) for name, role in tokens.ROLES.items()}
    server = AdminServer(cluster.api, cluster.socket, section(files, port, oidc, users))
    await server.start()
    try:
        url = f"https://127.0.0.1:{port}"
        yield Opened(cluster, url, files.trusting(), issued)
    finally:
        await server.stop()
