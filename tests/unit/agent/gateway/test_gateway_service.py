"""The loop that starts a gateway again after a failure."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from support.waiting import eventually
from wgmap_agent.core.problems import Problems
from wgmap_agent.gateway.service import GatewayService


async def test_cancelling_the_gateway_between_two_start_attempts_raises_no_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = GatewayService(Mock(), Problems())
    serve = AsyncMock(side_effect=ExceptionGroup("runner", [OSError("no such device")]))
    monkeypatch.setattr(service, "_serve", serve)
    service._restart_due.set()
    running = asyncio.create_task(service.run())
    await eventually(lambda: serve.await_count)
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
