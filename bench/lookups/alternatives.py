"""Lookups over gRPC and HTTP, as alternatives to LISP. Both answer with the same JSON text.

Only this module needs the package grpcio, which is no dependency of the project.
"""

import asyncio
import json
from collections.abc import Mapping
from typing import Any

import grpc
from aiohttp import ClientSession, web

from wgmap_chaos.lab.namespace import Namespace

GRPC_PORT = 14342
HTTP_PORT = 14343
GRPC_SERVICE = "wgmap.bench.Map"


def serve(netns: str, address: str, mappings: Mapping[str, bytes]) -> None:
    """Answer from a table of encoded mappings by EID, as the responder does, until killed."""
    with Namespace(netns).entered():
        asyncio.run(_serve(address, mappings))


async def _serve(address: str, mappings: Mapping[str, bytes]) -> None:
    async def on_grpc_lookup(eid: bytes, _context: object) -> bytes:
        return mappings[eid.decode()]

    async def on_http_lookup(request: web.Request) -> web.Response:
        body = mappings[request.match_info["eid"]]
        return web.Response(body=body, content_type="application/json")

    methods = {"Lookup": grpc.unary_unary_rpc_method_handler(on_grpc_lookup)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(GRPC_SERVICE, methods)])
    server.add_insecure_port(f"[{address}]:{GRPC_PORT}")
    await server.start()
    application = web.Application()
    application.router.add_get("/lookup/{eid}", on_http_lookup)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, address, HTTP_PORT).start()
    await server.wait_for_termination()


class GrpcClient:
    """A connection to the gRPC server, opened by the first lookup."""

    def __init__(self, server: str) -> None:
        # By default, channels to the same server would share one connection.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.aio.insecure_channel(f"ipv6:[{server}]:{GRPC_PORT}", options)

    async def look_up(self, eid: str) -> Any:
        """Return the mapping of an EID."""
        method = self._channel.unary_unary(f"/{GRPC_SERVICE}/Lookup")
        return json.loads(await method(eid.encode()))

    async def aclose(self) -> None:
        """Close the connection."""
        await self._channel.close()


class HttpClient:
    """A connection to the HTTP server, opened by the first lookup."""

    def __init__(self, server: str) -> None:
        self._session = ClientSession(f"http://[{server}]:{HTTP_PORT}", raise_for_status=True)

    async def look_up(self, eid: str) -> Any:
        """Return the mapping of an EID."""
        async with self._session.get(f"/lookup/{eid}") as response:
            return await response.json()

    async def aclose(self) -> None:
        """Close the connection."""
        await self._session.close()
