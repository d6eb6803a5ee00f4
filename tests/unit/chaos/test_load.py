"""The pace of the load, and the count of repeated handshakes."""

from ipaddress import ip_address

import pytest

from wgmap_chaos.workloads.background import MIN_SHARE, Pace
from wgmap_chaos.workloads.handshakes import Initiations


def test_the_load_backs_off_on_a_saturated_cpu_but_never_stops() -> None:
    pace = Pace()
    for cpu_percent, share in ((100.0, MIN_SHARE), (50.0, 1.0)):
        for _ in range(20):
            pace.follow(cpu_percent)
        assert pace.share == share > 0


@pytest.mark.parametrize(
    ("destination", "port", "kind", "gap_s", "counts"),
    [
        ("192.0.2.12", 51820, 1, 5.2, True),
        ("2001:db8::12", 51820, 1, 5.2, True),
        ("192.0.2.12", 51820, 1, 0.3, False),
        ("192.0.2.12", 51820, 1, 120.0, False),
        ("192.0.2.12", 51820, 4, 5.2, False),
        ("192.0.2.1", 51822, 1, 5.2, False),
        ("192.0.2.10", 51820, 1, 5.2, False),
    ],
    ids=["IPv4", "IPv6", "a reset", "a rekey", "data", "to a server", "to a hostile peer"],
)
def test_only_an_initiation_after_wireguards_timeout_counts_as_a_retransmission(
    destination: str, port: int, kind: int, gap_s: float, counts: bool
) -> None:
    address = ip_address(destination)
    header = address.packed.rjust(20 if address.version == 4 else 40, b"\0")
    packet = header + port.to_bytes(4) + bytes(4) + bytes([kind]).ljust(148, b"\0")
    initiations = Initiations()
    assert not initiations.is_repetition(packet, 1.0)
    assert initiations.is_repetition(packet, 1.0 + gap_s) is counts
