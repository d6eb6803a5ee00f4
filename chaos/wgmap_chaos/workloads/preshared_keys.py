"""Read the preshared keys at both ends of the agents' tunnels. A history gets only their hashes."""

import hashlib
import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from wgmap.clock import now
from wgmap.wg.keys import PresharedKey, PublicKey
from wgmap_chaos.history.records import TunnelKeys
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import Namespace

NONE = "(none)"  # what wg(8) prints for a key that is not set
HASH_DIGITS = 16


class TunnelEnds(NamedTuple):
    """An agent's data key, and the preshared key of each of its tunnels that is up, by peer."""

    public_key: PublicKey
    keys: dict[PublicKey, PresharedKey | None]


def read(agent: AgentEntry) -> TunnelEnds:
    """Read the keys from an agent's data interface; raises LabError if that has no data key."""
    dump = Namespace(agent.netns).run("wg", "show", agent.data_interface, "dump")
    interface, *peers = (line.split() for line in dump.splitlines())
    if interface[1] == NONE:
        raise LabError(f"the data interface of {agent.name} has no key")
    status = observation.agent_status(agent.socket) or {}
    up = {peer["key"] for peer in status.get("peers", ()) if peer["state"] == "up"}
    keys = {
        PublicKey.parse(peer): None if key == NONE else PresharedKey.parse(key)
        for peer, key, *_ in peers
        if peer in up
    }
    return TunnelEnds(PublicKey.parse(interface[1]), keys)


def compare(agents: Sequence[AgentEntry]) -> Iterator[TunnelKeys]:
    """Yield a record for each tunnel between these agents that is up at both ends."""
    ends = {}
    for agent in agents:
        with suppress(LabError):  # Without an interface, the agent has no tunnel that is up.
            ends[agent.name] = read(agent)
    for (first_name, first), (second_name, second) in itertools.combinations(ends.items(), 2):
        if second.public_key in first.keys and first.public_key in second.keys:
            hashes = {
                first_name: _hash(first.keys[second.public_key]),
                second_name: _hash(second.keys[first.public_key]),
            }
            yield TunnelKeys(at=now(), hashes=hashes)


def _hash(key: PresharedKey | None) -> str | None:
    return None if key is None else hashlib.sha256(key.secret).hexdigest()[:HASH_DIGITS]
