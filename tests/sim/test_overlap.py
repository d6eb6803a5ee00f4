"""Nested prefixes: an agent's core against the real map server logic.

Prefixes of a small address space are enrolled, registered and removed in any order. Meanwhile the
agent sends packets into that space, and so caches some prefixes, whole or in parts. Its cache must
always agree with the server's tables.
"""

import ipaddress
import itertools
import os
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from support.builders import state_machine
from support.sim.agents.lab import Lab
from wgmap.addresses import prefix_from_bytes
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.commands import Done

SPACE = IPv4Network("10.66.0.0/28")
OWNERS = 2, 3, 4
EXAMPLES = int(os.environ.get("WGMAP_SIM_EXAMPLES", "60"))
SETTLE_S = 0.5


class Overlay:
    """One agent, and peers that only register."""

    def __init__(self) -> None:
        self.lab = Lab(agents=0, servers=1)
        self.host = self.lab.start_host(1)
        self._nonces = itertools.count(1)
        for owner in OWNERS:
            self.lab.enrol(owner)
        self.lab.run(SETTLE_S)

    def enrolled(self, owner: int) -> list[str]:
        peer = self.lab.state.peer(f"a{owner}")
        assert peer is not None
        return [str(prefix_from_bytes(prefix)) for prefix in peer.spec.prefixes]

    def enrol(self, owner: int, prefix: IPv4Network) -> None:
        """Give a prefix to a peer, which does not register it yet."""
        self.remove(owner, prefix)
        result = self.lab.set_prefixes(owner, *self.enrolled(owner), str(prefix))
        assert isinstance(result, Done)

    def register(self, owner: int, prefix: IPv4Network) -> None:
        """Give a prefix to a peer, which registers all of its prefixes."""
        self.enrol(owner, prefix)
        command = state_machine.register(
            owner, next(self._nonces), *self.enrolled(owner), at="192.0.2.9"
        )
        assert isinstance(self.lab.apply(command), Done)

    def remove(self, _: int, prefix: IPv4Network) -> None:
        """Take a prefix from the peer that has it, if any."""
        for owner in OWNERS:
            self.lab.set_prefixes(owner, *{*self.enrolled(owner)} - {str(prefix)})

    def send(self, _: int, prefix: IPv4Network) -> None:
        """Send a packet to the first address of a prefix."""
        self.lab.run(4.0)  # a negative answer is kept for 3 s
        self.host.app.ping(prefix[0])
        self.lab.run(SETTLE_S)
        assert self.held(prefix[0]) == self.served(prefix[0])

    def served(self, address: IPv4Address) -> str | None:
        """Return the key of the peer that owns an address according to the tables."""
        mapping = self.lab.state.match((DEFAULT_TENANT, PackedPrefix(b"\x20" + address.packed)))
        return None if mapping is None else str(PublicKey(mapping.data_key))

    def held(self, address: IPv4Address) -> str | None:
        """Return the key to which the agent sends."""
        peer = self.host.peer(address)
        return None if peer is None else peer.key


prefixes = st.builds(
    lambda length, number: list(SPACE.subnets(new_prefix=length))[number % 2 ** (length - 28)],
    st.integers(28, 32),
    st.integers(0, 15),
)
actions = st.sampled_from(("register", "register", "enrol", "remove", "send", "send"))
LOW, HIGH = SPACE.subnets()


@pytest.mark.slow
@settings(max_examples=EXAMPLES, derandomize=True, deadline=None)
@given(st.lists(st.tuples(actions, st.sampled_from(OWNERS), prefixes), min_size=1, max_size=14))
# A subnet becomes the mapping of another peer, with a lower version than the subnet had.
@example(
    [
        *[("register", 2, SPACE)] * 7,
        ("register", 3, LOW),
        ("send", 0, HIGH),
        ("register", 4, HIGH),
        ("send", 0, HIGH),
    ]
)
def test_the_agents_cached_mappings_agree_with_the_servers_tables(
    plan: list[tuple[str, int, IPv4Network]],
) -> None:
    overlay = Overlay()
    for action, owner, prefix in plan:
        getattr(overlay, action)(owner, prefix)
        overlay.lab.run(SETTLE_S)
        for address in SPACE:
            assert overlay.held(address) in (None, overlay.served(address)), address


def test_partial_answers_about_a_large_mapping_accumulate_until_the_mapping_changes() -> None:
    overlay = Overlay()
    overlay.lab.set_prefixes(3, *(f"10.66.7.{fourth}/32" for fourth in range(2, 250, 4)))
    overlay.register(2, IPv4Network("10.66.7.0/24"))
    first, second = (ipaddress.IPv4Network(f"10.66.7.{fourth}/32") for fourth in (243, 247))
    overlay.send(0, first)
    assert overlay.held(second[0]) is None
    overlay.send(0, second)
    assert overlay.held(first[0]) == overlay.held(second[0]) == overlay.served(first[0])
    overlay.enrol(4, first)
    overlay.lab.run(SETTLE_S)
    assert overlay.held(first[0]) is None
