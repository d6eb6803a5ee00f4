"""A complete server process that serves the admin API over TLS."""

import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.builders import tls
from support.ports import free_port, listens
from support.processes.supervisor import Server
from support.waiting import TIMEOUT_S, wait_until
from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap_cluster.state.rows import Role


@dataclass
class Api:
    """The server, its URL and a token for it."""

    server: Server
    url: str
    token: str
    files: tls.Files

    def description(self) -> bytes:
        request = urllib.request.Request(self.url + "/v1/openapi.json")
        request.add_header("Authorization", f"Bearer {self.token}")
        context = self.files.trusting()
        with urllib.request.urlopen(request, context=context, timeout=TIMEOUT_S) as answer:
            data: bytes = answer.read()
            return data


def _is_authoritative(client: Client) -> bool:
    try:
        status = client.get("/v1/status")
    except UnavailableError:
        return False
    return bool(status["cluster_id"] and status["servers"][0]["authoritative"])


@contextmanager
def serving(directory: Path, role: Role = Role.ADMIN) -> Iterator[Api]:
    """Run the server for the block, with a token of this role."""
    files = tls.make(directory)
    port = free_port()
    server = Server(directory, replica="wgmap_cluster.replica", sections=files.admin_section(port))
    try:
        server.ready()  # This covers only the responder, not the admin API.
        wait_until(lambda: listens(port), "the admin API listens")
        client = Client(directory / "admin.sock")
        wait_until(lambda: _is_authoritative(client), "the server leads")
        body = {"name": "tester", "role": role.name.lower()}
        token = client.change("POST", "/v1/tokens", body)["token"]
        yield Api(server, f"https://127.0.0.1:{port}", token, files)
    finally:
        server.close()
