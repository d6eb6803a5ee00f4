"""Restart daemons with changed settings."""

import asyncio
import tomllib
from collections.abc import Mapping
from typing import Any

import tomli_w

from wgmap_chaos.faults import processes
from wgmap_chaos.lab.lab import Lab


async def reconfigure(lab: Lab, names: list[str], **sections: Mapping[str, Any]) -> None:
    """Change keys of these configuration sections, then kill and restart the daemons.

    ``names`` are either all servers or all agents; agents are registered again on return. Raises
    LabError.
    """
    hosts = [host for host in lab.file.members if host.name in names]
    for host in hosts:
        document = tomllib.loads(host.config.read_text())
        for section, values in sections.items():
            document.setdefault(section, {}).update(values)
        host.config.write_text(tomli_w.dumps(document))
    await processes.kill([pid for host in hosts for pid in host.pids.values() if pid])
    if names[0] in lab.server_names:
        await asyncio.to_thread(lab.start_servers, *names)
        return
    await asyncio.to_thread(lab.start_agents, *names)
    for name in names:
        await lab.wait_until_registered(name)
