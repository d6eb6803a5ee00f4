"""Flood a server from an enrolled agent. The arguments are LAB.JSON AGENT SERVER KIND.

It is a separate process, so that it takes no time from the measuring one. It prints ``runs`` once
the flood has started. When its standard input ends, it prints the number of datagrams sent.
"""

import os
import select
import sys
from collections.abc import Callable
from pathlib import Path

from support.lisp_client import Voice, fresh_nonces, own
from wgmap.addresses import host_prefix
from wgmap.clock import now
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import Eid, Locator, MapRequest, Record, RequestRecord
from wgmap_chaos.lab import inventory
from wgmap_chaos.lab.inventory import AgentEntry

# This is twice a peer's limit for lookups, and a hundred times its limit for registrations.
RATE = 6000
BURST = 60
DISTINCT = 4096  # datagrams, which are sent in a cycle
Flood = Callable[[Voice, AgentEntry, int], bytes]


def lookup(_: Voice, agent: AgentEntry, number: int) -> bytes:
    """Look up the agent's own mapping, which causes no notifications."""
    return _request(agent, number, Eid(own(agent)[0]))


def refresh(_: Voice, agent: AgentEntry, number: int) -> bytes:
    """Send a refresh, which needs a read barrier."""
    return _request(agent, number, Eid(own(agent)[0]), refresh=True)


def unknown_eid(_: Voice, agent: AgentEntry, number: int) -> bytes:
    """Look up a different unknown address each time."""
    return _request(agent, number, _unknown(agent, number))


def several(_: Voice, agent: AgentEntry, number: int) -> bytes:
    """Look up as many unknown addresses as one request may contain."""
    return _request(agent, number, *(_unknown(agent, number + n) for n in range(32)))


def long(_: Voice, agent: AgentEntry, number: int) -> bytes:
    """Send a lookup that carries a large mapping (the M bit), which is slow to decode."""
    locator = Locator(agent.underlay[0], 51820, bytes(32))
    record = Record(Eid(own(agent)[0]), 12 * (locator,))
    return _request(agent, number, _unknown(agent, number), record=record)


def _unknown(agent: AgentEntry, number: int) -> Eid:
    base = int(agent.eids[0]) & ~0xFFFF
    return Eid(host_prefix(type(agent.eids[0])(base | 200 << 8 | number % 256)))


def _request(
    agent: AgentEntry,
    number: int,
    *eids: Eid,
    refresh: bool = False,
    record: Record | None = None,
) -> bytes:
    asked = tuple(map(RequestRecord, eids))
    nonce = 1 << 40 | number
    return encode(
        MapRequest(nonce, (agent.control,), asked, smr_invoked=refresh, map_reply_record=record)
    )


def register(voice: Voice, _: AgentEntry, number: int) -> bytes:
    """Register a new port each time."""
    return voice.register_bytes(fresh_nonces() + number % 16_000, port=30_000 + number % 1000)


def garbage(_: Voice, __: AgentEntry, number: int) -> bytes:
    """Send a malformed message."""
    return bytes((0x10 if number % 2 else 0x30, 0xFF)) + os.urandom(400)


FLOODS: dict[str, Flood] = {
    "lookups": lookup,
    "lookups for unknown EIDs": unknown_eid,
    "lookups for 32 unknown EIDs each": several,
    "long lookups": long,
    "registers": register,
    "refreshes": refresh,
    "garbage": garbage,
}


def main(lab_json: str, agent_name: str, server_name: str, kind: str) -> None:
    """Flood until the standard input ends."""
    lab = inventory.read(Path(lab_json))
    agent = lab.agent(agent_name)
    server = lab.server(server_name)
    with Voice(agent) as voice:
        datagrams = [FLOODS[kind](voice, agent, number) for number in range(DISTINCT)]
        began = now()
        sent = 0
        while not _ended(max(0.0, began + sent / RATE - now())):
            for _ in range(BURST):
                voice.send(server, datagrams[sent % DISTINCT])
                sent += 1
            if sent == RATE // 2:
                _say("runs")
    _say(str(sent))


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _ended(wait_s: float) -> bool:
    return bool(select.select([sys.stdin], [], [], wait_s)[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
