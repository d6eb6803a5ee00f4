"""A message from ``rawport``. It is defined apart, so that modules without I/O can use it."""

from typing import NamedTuple

from wgmap.addresses import Endpoint, IPAddress


class Received(NamedTuple):
    """A received message, with the addresses that a reply needs."""

    data: bytes
    source: Endpoint
    destination: IPAddress  # our own address; the reply must come from it
