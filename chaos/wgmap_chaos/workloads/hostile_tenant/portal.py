"""A tenant's access to the admin API: a token, and TLS from the host of the simulated clients."""

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, NamedTuple

import aiohttp

from wgmap.cli.api_client import Client
from wgmap.config import to_toml
from wgmap.errors import UnavailableError
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.etcd.certificates import AUTHORITY, Authority
from wgmap_chaos.lab.lab import COMMAND_TIMEOUT_S, Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.topology import UNDERLAY4
from wgmap_chaos.lab.waiting import until
from wgmap_chaos.workloads.hostile_tenant.estate import OVERLAY, POOL, Json

PORT = 8443
TIMEOUT = aiohttp.ClientTimeout(total=60.0)  # A tenant that has spent its share waits for more.
NO_ANSWER = 0  # in place of a status
UNAVAILABLE = (NO_ANSWER, HTTPStatus.SERVICE_UNAVAILABLE)
TRY_AGAIN = (*UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS)


class Answer(NamedTuple):
    """An HTTP response, left unparsed because parsing costs as much CPU as producing it."""

    status: int
    body: bytes

    def __str__(self) -> str:
        return f"{self.status} {self.body[:300].decode(errors='replace')}"


class Portal:
    """Sends requests with the token of one tenant."""

    def __init__(self, lab: Lab, tenant: int, session: aiohttp.ClientSession) -> None:
        """Do not call this directly; ``new_tenant`` creates the API client."""
        self.tenant = tenant
        self._lab = lab
        self._session = session

    async def ask(self, server: str, method: str, target: str, body: str | None) -> Answer:
        """Send one API request to one server, with the tenant's token."""
        url = f"https://{self._lab.addresses(server)[0]}:{PORT}{target}"
        try:
            async with self._session.request(method, url, data=body) as response:
                return Answer(response.status, await response.read())
        except (aiohttp.ClientError, TimeoutError) as error:
            return Answer(NO_ANSWER, repr(error).encode())

    async def create(self, path: str, body: Json) -> Any:
        """Retry a POST until a server accepts it, and return the result. Raises LabError."""

        async def final_answer() -> Answer | None:
            for server in self._lab.server_names:
                answer = await self.ask(server, "POST", path, json.dumps(body))
                if answer.status not in TRY_AGAIN:
                    return answer
            return None

        answer = await until(final_answer, f"a tenant's POST {path}", COMMAND_TIMEOUT_S)
        if answer.status >= HTTPStatus.BAD_REQUEST:
            raise LabError(f"a tenant's POST {path} is refused: {answer}")
        return json.loads(answer.body)

    async def allow_endpoints(self, peer: str) -> None:
        """As the cluster's operator, let a peer register any endpoint in the lab's underlay.

        A real host would instead prove each of its endpoints with a cookie from a server.
        """
        allowed = {"allowed_endpoints": [str(UNDERLAY4)]}
        await self._lab.change("PATCH", f"/v1/peers/{peer}", allowed)


async def open_api(lab: Lab) -> None:
    """Make every server listen on TLS. Raises LabError."""
    authority = Authority(lab.directory)
    authority.create()
    for server in lab.file.servers:
        authority.issue(server.name, str(server.underlay))
        section = {
            "listen": f"{server.underlay}:{PORT}",
            "certificate": str(authority.certificate(server.name)),
            "key": str(authority.key(server.name)),
        }
        server.config.write_text(f"{server.config.read_text()}\n{to_toml({'admin': section})}")
        reload = shell.program("wgmap-server"), "reload", f"--config={server.config}"
        await asyncio.to_thread(lab.run, server.netns, *reload, timeout_s=COMMAND_TIMEOUT_S)
    await asyncio.to_thread(lab.wait_until_healthy)


def _create_token(lab: Lab, tenant: str) -> str | None:
    """Try once to create a token, under a new name: a timed-out try may have used the last."""
    rights = {"name": lab.unique_name(), "role": "operate", "tenant": tenant}
    client = Client(lab.file.servers[0].admin_socket)
    with suppress(UnavailableError):
        return str(client.change("POST", "/v1/tokens", rights)["token"])
    return None


@asynccontextmanager
async def new_tenant(lab: Lab, netns: str, name: str) -> AsyncIterator[Portal]:
    """Add a tenant with the default limits, and use its token during the block."""
    settings = {"name": name, "overlay": [str(OVERLAY)], "pool": [str(POOL.supernet())]}
    added = await lab.change("POST", "/v1/tenants", settings)
    token = await until(lambda: asyncio.to_thread(_create_token, lab, name), f"a token for {name}")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(Authority(lab.directory).certificate(AUTHORITY))
    connector = aiohttp.TCPConnector(
        ssl=tls, socket_factory=lambda _: socket_in(netns, socket.AF_INET, socket.SOCK_STREAM)
    )
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(connector=connector, headers=headers, timeout=TIMEOUT) as http:
        yield Portal(lab, added["instance_id"], http)
