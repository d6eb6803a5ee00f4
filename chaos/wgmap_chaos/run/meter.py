"""Reads the load of each map server from the server itself, once a second."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import psutil

from wgmap.clock import now
from wgmap_chaos.history.records import Record, ServerLoad
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import wireguard_pids
from wgmap_cluster.stream.messages import sum_counters

INTERVAL_S = 1.0
# A responder's counters of the messages that hosts send.
MESSAGES = (
    "check.received",
    "lookup.received",
    "registration.received",
    "notification.acknowledged",
)


async def measure_servers(lab: Lab, record: Callable[[Record], None]) -> None:
    """Record the CPU time and the messages of every server, until cancelled."""
    await asyncio.gather(*(_measure(lab, name, record) for name in lab.server_names))


async def _measure(lab: Lab, name: str, record: Callable[[Record], None]) -> None:
    server = lab.server(name)
    interfaces = (server.control_interface, server.mesh_interface)
    cpu_s: dict[int, float] = {}  # by pid; those that have ended stay, so that the sum never falls
    while True:
        await asyncio.sleep(INTERVAL_S - now() % INTERVAL_S)
        messages = await _count_messages(lab, name)
        for pid in (*lab.pids(name), *wireguard_pids(interfaces)):
            with suppress(psutil.Error):
                times = psutil.Process(pid).cpu_times()
                cpu_s[pid] = times.user + times.system
        record(ServerLoad(server=name, at=now(), cpu_s=sum(cpu_s.values()), messages=messages))


async def _count_messages(lab: Lab, name: str) -> int | None:
    """Return the messages that a server's responders have served; None unless all have reported."""
    with suppress(TimeoutError):  # A frozen server accepts the connection, and never answers.
        async with asyncio.timeout(INTERVAL_S):
            view = await lab.get(name, "/v1/counters")
        if view and view["responders"]:
            counters = sum_counters(view["responders"])
            return sum(counters[counter] for counter in MESSAGES)
    return None
