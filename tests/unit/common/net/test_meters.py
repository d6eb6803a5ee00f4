"""The text of limits in the packet filter. The tests of each limit show it in a real kernel."""

import re

import pytest

from wgmap.limits.sources import CUSTOMER_PREFIX
from wgmap.net.nftables.meters import Meters, PacketRate, Reserve, addresses


def test_the_per_sender_rate_limit_rule_precedes_the_shared_limits() -> None:
    meters = Meters()
    rules = meters.limit(
        "dns",
        addresses(CUSTOMER_PREFIX)[1:],
        each=PacketRate(50, 200),
        reserve=Reserve(quiet=PacketRate(2, 50), busy=PacketRate(500, 500)),
        total=PacketRate(1000, 1000),
    )
    source = "ip6 saddr & ffff:ffff:ffff:ff00::"
    assert rules == [
        f"update @dns6 {{ {source} limit rate over 50/second burst 200 packets }} drop",
        f"update @quiet_dns6 {{ {source} limit rate over 2/second burst 50 packets }}"
        " jump busy_dns",
        "limit rate over 1000/second burst 1000 packets drop",
    ]
    declared = re.findall(r"^(?:set|chain) (\w+)", meters.declarations(), re.M)
    assert sorted(declared) == ["busy_dns", "dns6", "quiet_dns6"]


@pytest.mark.parametrize(
    ("rate", "timeout_s"), [(PacketRate(2, 50), 25), (PacketRate(600, 2200), 4)]
)
def test_a_meter_keeps_an_idle_sender_until_its_bucket_is_full(
    rate: PacketRate, timeout_s: int
) -> None:
    meters = Meters()
    meters.over_rate("senders", "ip saddr", rate)
    assert f"timeout {timeout_s}s;" in meters.declarations()


@pytest.mark.parametrize("key", ["ip saddr", None])
@pytest.mark.parametrize("limit", [4, 511, 512, 1024, 4096, 100_000, 1 << 20])
def test_a_limit_on_connections_is_divided_among_short_lists(key: str | None, limit: int) -> None:
    match = Meters().over_count("flows", key, limit)
    parts = re.search(r"(?:mod (\d+) )?ct count over (\d+)", match)
    assert parts
    lists, length = int(parts[1] or 1), int(parts[2])
    assert length < 512
    assert 0.99 * limit < lists * length <= limit
