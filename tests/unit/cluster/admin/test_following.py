"""The API shows what a host has reported, and changes its routes without its addresses."""

from pathlib import Path
from typing import Any

import aiohttp
from msgspec.structs import replace

from support.builders.admin_cluster import serving
from support.builders.state_machine import prefix
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.state.rows import HostReport

ADDRESS = "10.66.1.1/32"
ROUTE = "10.66.50.0/24"


async def test_an_offered_route_is_approved_and_the_host_reports_back(tmp_path: Path) -> None:
    async with (
        serving(tmp_path / "admin.sock") as cluster,
        aiohttp.ClientSession(
            "http://localhost", connector=aiohttp.UnixConnector(str(cluster.socket))
        ) as session,
    ):

        async def request(method: str, body: object = None, path: str = "/v1/peers/a1") -> Any:
            async with session.request(method, path, json=body) as response:
                return await response.json()

        def report(refusal: str) -> None:
            state = cluster.machine.state
            peer = state.peer("a1")
            assert peer is not None
            digest = assignment(peer, state).digest()
            state.put(replace(peer, report=HostReport("1.2", (prefix(ROUTE),), digest, refusal)))

        async def shown() -> list[object]:
            view = await request("GET")
            return [view[key] for key in ("version", "offered_routes", "applied", "refusal")]

        key = str(PrivateKey.generate().public)
        await request(
            "POST", {"name": "a1", "prefixes": [ADDRESS], "control_key": key}, "/v1/peers"
        )
        assert await shown() == [None, [], None, None]
        report("a reason")
        assert await shown() == ["1.2", [ROUTE], False, "a reason"]
        changed = await request("PATCH", {"routes": [ROUTE]})
        assert set(changed["peer"]["prefixes"]) == {ADDRESS, ROUTE}
        assert await shown() == ["1.2", [ROUTE], False, None]
        report("")
        assert await shown() == ["1.2", [ROUTE], True, None]
        assert "must be networks" in str(await request("PATCH", {"routes": ["10.66.1.2"]}))
        assert (await request("PATCH", {"routes": []}))["peer"]["prefixes"] == [ADDRESS]
