"""Stop the clock of the packet filter's rate limits."""

import pytest

from wgmap.net.nftables import meters


def freeze_rates(monkeypatch: pytest.MonkeyPatch, burst: int | None = None) -> None:
    """Make token buckets neither refill nor expire, so no count depends on the machine's speed.

    This holds for the rules that are rendered from now on. ``burst`` replaces that of each rate.
    """

    def excess(rate: meters.PacketRate) -> str:
        return f"limit rate over 1/hour burst {burst or rate.burst} packets"

    monkeypatch.setattr(meters.PacketRate, "excess", property(excess))
    monkeypatch.setattr(meters, "MIN_TIMEOUT_S", 3600)
