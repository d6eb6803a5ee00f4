"""The renewal and the expiry of the certificates of a server's listeners."""

import asyncio
import os
import ssl
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from support.builders import tls
from support.ports import free_port
from support.processes.supervisor import Server
from support.waiting import eventually, wait_until
from wgmap.cli.api_client import Client
from wgmap_cluster.config import ControlSection, ServerConfig, ServerSection
from wgmap_cluster.listeners import certificates
from wgmap_cluster.supervisor import supervisor
from wgmap_cluster.supervisor.children import Child
from wgmap_cluster.supervisor.supervisor import reload


@pytest.mark.slow
def test_a_certificate_is_reloaded_without_a_restart_and_its_expiry_is_reported(
    tmp_path: Path,
) -> None:
    def served() -> str:
        return ssl.get_server_certificate(("127.0.0.1", port))

    def reported(kind: str) -> str:
        rows = Client(tmp_path / "admin.sock").get("/v1/status")[kind]
        return "".join(row["what"] for row in rows if "admin.certificate of ms1" in row["what"])

    port = free_port()
    files = tls.make(tmp_path)
    section = files.admin_section(port)
    with closing(Server(tmp_path, replica="wgmap_cluster.replica", sections=section)) as server:
        server.ready()
        pids = server.pids()
        first = served()
        wait_until(lambda: "expires on" in reported("warnings"), "the warning")
        assert not reported("problems")
        files.certificate.write_text("half written")
        wait_until(lambda: "cannot be loaded" in reported("problems"), "the broken file is named")
        assert served() == first
        tls.make(tmp_path, hours=0)
        wait_until(lambda: "expired on" in reported("problems"), "the expiry is named")
        tls.make(tmp_path, hours=365 * 24)
        wait_until(lambda: served() == files.certificate.read_text(), "the new one is served")
        wait_until(lambda: not reported("problems") + reported("warnings"), "all is well")
        reload(server.config)
        assert server.pids() == pids


async def test_only_the_tls_listener_restarts_for_its_renewed_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restarted: list[str] = []

    async def restart(child: Child) -> None:
        restarted.append(child.name)

    monkeypatch.setattr(certificates, "CHECK_S", 0.01)
    monkeypatch.setattr(supervisor, "open_tls_socket", Mock())
    monkeypatch.setattr(Child, "supervise", supervise := AsyncMock())
    monkeypatch.setattr(Child, "restart", restart)
    files = tls.make(tmp_path)
    control = ControlSection(tls_port=443, tls_certificate=files.certificate, tls_key=files.key)
    config = ServerConfig(server=ServerSection(name="ms1", state_dir=tmp_path), control=control)
    running = asyncio.create_task(supervisor.Supervisor(Path(os.devnull), config, (), "").run())
    await eventually(lambda: supervise.await_count)
    tls.make(tmp_path)
    await eventually(lambda: restarted)
    running.cancel()
    await asyncio.wait([running])
    assert restarted == ["tls"]
