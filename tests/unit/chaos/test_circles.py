"""The peers that each host of a fleet begins with."""

import pytest

from wgmap_chaos.workloads.circles import circle_of


@pytest.mark.parametrize(("hosts", "peers"), [(1, 0), (15, 14), (21, 20), (22, 20), (60, 20)])
def test_circles_are_mutual_and_have_their_size_if_the_tenant_is_large_enough(
    hosts: int, peers: int
) -> None:
    ring = range(hosts)
    circles = [set(circle_of(host, ring, 20)) - {host} for host in ring]
    assert {len(circle) for circle in circles} == {peers}
    assert all(host in circles[other] for host in ring for other in circles[host])


@pytest.mark.parametrize("hosts", [1, 2, 60])
def test_a_circle_of_no_peers_is_empty(hosts: int) -> None:
    assert circle_of(0, range(hosts), 0) == []
