"""Keys and addresses for simulated hosts, all of which follow from a number."""

import hashlib
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from wgmap.addresses import control_address, host_prefix
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.topology import CONTROL_PREFIX

UNDERLAY = IPv4Network("198.18.0.0/15")  # reserved for benchmarks (RFC 2544)
OVERLAY = IPv4Network("10.66.128.0/17")  # above the addresses of a lab's agents
PORT = 51820


@dataclass(frozen=True)
class Member:
    """A client's keys and addresses. All follow from its number, so that processes agree."""

    number: int

    @property
    def eid(self) -> IPv4Address:
        """The address in the overlay. Raises IndexError for numbers from 32,768."""
        return OVERLAY[self.number]

    @property
    def underlay(self) -> tuple[IPv4Address, IPv4Address]:
        """The first address on the underlay, and the address after a move."""
        first = UNDERLAY[self.number + 1]
        return first, first + UNDERLAY.num_addresses // 2

    @cached_property
    def control_key(self) -> PrivateKey:
        """The key of the control tunnels."""
        return self._derive_key("control")

    @cached_property
    def data_key(self) -> PrivateKey:
        """The key of the data tunnels."""
        return self._derive_key("data")

    @cached_property
    def control_address(self) -> IPv6Address:
        """The address inside the control tunnels."""
        return control_address(CONTROL_PREFIX, self.control_key.public)

    @property
    def enrolment(self) -> dict[str, object]:
        """The client's entry for ``POST /v1/imports``. It must prove its endpoints."""
        return {
            "name": f"c{self.number}",
            "prefixes": [str(host_prefix(self.eid))],
            "control_key": str(self.control_key.public),
        }

    def _derive_key(self, purpose: str) -> PrivateKey:
        return PrivateKey(hashlib.sha256(f"{purpose} {self.number}".encode()).digest())
