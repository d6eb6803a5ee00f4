"""nftables rules that drop and count the packets from or to other hosts."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError

FAMILY = "inet"


async def deafen(netns: str, table: str, blocked: Mapping[str, Iterable[object]]) -> None:
    """Drop packets from these hosts (name -> addresses); {} removes the rules. Raises LabError."""
    await _drop(netns, table, ("input", "saddr"), blocked)


async def silence(netns: str, table: str, targets: Mapping[str, Iterable[object]]) -> None:
    """Drop packets to these hosts (name -> addresses); {} removes the rules. Raises LabError."""
    await _drop(netns, table, ("output", "daddr"), targets)


@asynccontextmanager
async def dead_link(netns: str, link: str) -> AsyncIterator[None]:
    """Drop all IP packets on a link during the block, although it stays up. Raises LabError."""
    table = f"table {FAMILY} dead_link"
    # These chains run after those of partitions, which must count the packets that they drop.
    script = f"""{table} {{
        chain input {{ type filter hook input priority 200; iifname "{link}" drop; }}
        chain output {{ type filter hook postrouting priority 200; oifname "{link}" drop; }}
    }}"""
    await nft(netns, script)
    try:
        yield
    finally:
        await nft(netns, f"delete {table}")


async def _drop(
    netns: str, table: str, hook: tuple[str, str], hosts: Mapping[str, Iterable[object]]
) -> None:
    name, side = hook
    rules = [
        f'{"ip6" if ":" in str(address) else "ip"} {side} {address} counter drop comment "{host}"'
        for host, addresses in hosts.items()
        for address in addresses
    ]
    script = f"table {FAMILY} {table} {{}}; delete table {FAMILY} {table}"
    if rules:
        chain = f"chain c {{ type filter hook {name} priority 0; {'; '.join(rules)}; }}"
        script += f"\ntable {FAMILY} {table} {{ {chain}; }}"
    await nft(netns, "-f", "-", text=script + "\n")


async def dropped(netns: str, table: str) -> dict[str, int]:
    """Return the number of dropped packets for each blocked host; {} if none is blocked."""
    with suppress(LabError):
        ruleset = json.loads(await nft(netns, "-j", "list", "table", FAMILY, table))
        counts: dict[str, int] = {}
        for item in ruleset["nftables"]:
            if "rule" in item:
                host, count = _host_and_count(item["rule"])
                counts[host] = counts.get(host, 0) + count
        return counts
    return {}


def _host_and_count(rule: dict[str, Any]) -> tuple[str, int]:
    counters = [part["counter"]["packets"] for part in rule["expr"] if "counter" in part]
    return rule["comment"], counters[0]


async def nft(netns: str, *argv: str, text: str = "") -> str:
    """Run nft in a namespace; raises LabError."""
    process = await asyncio.create_subprocess_exec(
        *shell.inside(netns, ["nft", *argv]),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    output, errors = await process.communicate(text.encode())
    if process.returncode:
        raise LabError(f"nft in {netns}: {errors.decode()}")
    return output.decode()
