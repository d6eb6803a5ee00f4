"""Run ``wgmap ui`` as a process, in front of an admin socket."""

import http.client
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urljoin, urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from support.builders.admin_cluster import WGMAP
from support.waiting import TIMEOUT_S

SERVER = """
import asyncio, pathlib, sys
from support.builders.admin_cluster import serving
async def run():
    async with serving(pathlib.Path(sys.argv[1])):
        print("serving", flush=True)
        await asyncio.Event().wait()
asyncio.run(run())
"""


@dataclass
class UiProxy:
    """A running ``wgmap ui``, known by the link that it printed."""

    address: str

    @property
    def code(self) -> str:
        """The single-use code of the printed link."""
        return urlsplit(self.address).fragment.removeprefix("once=")

    def sign_in(self) -> str:
        """Exchange the code for the token, as the page does."""
        url = urljoin(self.address, "/session")
        request = Request(url, method="POST", headers={"Authorization": f"Bearer {self.code}"})
        with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT_S) as answer:
            assert "Set-Cookie" not in answer.headers, "other ports of the host would get it"
            token: str = json.load(answer)["token"]
            return token

    def get(self, path: str, headers: dict[str, str] | None = None) -> tuple[int, dict[str, str]]:
        return self.ask("GET", path, headers)

    def ask(
        self, method: str, path: str, headers: dict[str, str] | None = None
    ) -> tuple[int, dict[str, str]]:
        connection = http.client.HTTPConnection(urlsplit(self.address).netloc, timeout=TIMEOUT_S)
        try:
            connection.request(method, path, headers=headers or {})
            answer = connection.getresponse()
            answer.read()
            return answer.status, dict(answer.getheaders())
        finally:
            connection.close()


@contextmanager
def proxied(socket: Path, *options: str) -> Iterator[UiProxy]:
    """Run ``wgmap ui`` in front of an admin socket."""
    command = [str(WGMAP), "--socket", str(socket), "ui", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            process.stdout.readline()
            yield UiProxy(process.stdout.readline().strip())
        finally:
            process.terminate()
    assert process.returncode == 0


@contextmanager
def opened(directory: Path, *options: str) -> Iterator[UiProxy]:
    """Run an in-memory cluster in another process, and ``wgmap ui`` in front of it."""
    socket = directory / "served.sock"
    tests = str(Path(__file__).parents[2])
    command = [sys.executable, "-c", SERVER, str(socket)]
    environment = {"PYTHONPATH": tests, "PATH": "/usr/bin:/bin"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == b"serving\n"
            with proxied(socket, *options) as proxy:
                yield proxy
        finally:
            process.kill()
