"""Links, addresses and routes on real interfaces of a namespace."""

import asyncio
import contextlib
import errno
import ipaddress
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from support.netns import Namespace, Netbed, netbed
from wgmap.net import sysctl
from wgmap.net.errors import NetworkError
from wgmap.net.iproute import ChangeListener, Network
from wgmap.net.routes import PROTOCOL, Route

pytestmark = pytest.mark.netns

NET4 = ipaddress.ip_network("10.66.2.0/24")
NET6 = ipaddress.ip_network("fd66:2::/64")
EID4 = ipaddress.ip_interface("10.66.1.1/32")
EID6 = ipaddress.ip_interface("fd66:1::1/128")


@pytest.fixture
def bed() -> Iterator[Netbed]:
    with netbed("wg") as bed:
        yield bed


@pytest.fixture
def namespace(bed: Netbed) -> Namespace:
    return bed.namespace("n")


@pytest.fixture
def port(bed: Netbed, namespace: Namespace) -> str:
    name = bed.name("d")
    namespace.ip("link", "add", name, "type", "bridge")
    return name


@pytest_asyncio.fixture
async def network(namespace: Namespace, port: str) -> AsyncIterator[Network]:
    with namespace.entered():
        network = await Network().__aenter__()
    yield network
    await network.__aexit__()


async def ready(network: Network, port: str) -> None:
    """Bring the port up with both EIDs."""
    await network.up(port, mtu=1400)
    for address in (EID4, EID6):
        await network.add_address(port, address)


async def test_a_link_is_up_with_its_mtu(network: Network, namespace: Namespace, port: str) -> None:
    await network.up(port, mtu=1400)
    text = namespace.ip("link", "show", port)
    assert "mtu 1400" in text
    assert ",UP" in text


async def test_an_alias_is_set_replaced_and_cleared(network: Network, port: str) -> None:
    assert not await network.alias(port)
    for alias in ("a" * 64, "b", ""):
        await network.set_alias(port, alias)
        assert await network.alias(port) == alias


async def test_adding_and_deleting_addresses_is_idempotent(network: Network, port: str) -> None:
    for _ in range(2):
        await ready(network, port)
    states = {state.interface: state for state in await network.addresses()}
    assert states[EID4].is_preferred
    assert states[EID6].is_preferred
    assert states[EID4].index == network.index(port)
    for _ in range(2):
        for address in (EID4, EID6):
            await network.delete_address(port, address)
    assert not {EID4, EID6} & {state.interface for state in await network.addresses()}


async def test_a_secondary_address_survives_the_deletion_of_the_primary(
    network: Network, port: str
) -> None:
    """promote_secondaries is set in every namespace; without it both would go."""
    first, second = (ipaddress.ip_interface(f"10.1.1.{n}/24") for n in (1, 2))
    await network.up(port)
    await network.add_address(port, first)
    await network.add_address(port, second)
    await network.delete_address(port, first)
    addresses = [state.interface for state in await network.addresses()]
    assert second in addresses
    assert first not in addresses


@pytest.mark.parametrize("is_up", [False, True])
async def test_an_ipv4_address_can_be_bound_before_linux_announces_it(
    network: Network, namespace: Namespace, port: str, is_up: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """dnsmasq binds once, when it hears of an address."""
    add = network._netlink.addr
    bound = []

    async def bind_and_add(command: str, **fields: Any) -> None:
        with namespace.entered(), socket.socket() as listener:
            listener.bind((fields["address"], 53))
            bound.append(listener.getsockname()[0])
        await add(command, **fields)

    if is_up:
        await network.up(port)
    monkeypatch.setattr(network._netlink, "addr", bind_and_add)
    for _ in range(2):  # The second time, the address exists.
        await network.add_address(port, EID4)
        [route] = namespace.ip("-4", "route", "show", "table", "all", "dev", port).splitlines()
        assert "proto kernel" in route
    assert bound == [str(EID4.ip)] * 2


async def test_routes_carry_the_preferred_source(
    network: Network, namespace: Namespace, port: str
) -> None:
    await ready(network, port)
    wanted = [Route(NET4, port, EID4.ip), Route(NET6, port, EID6.ip)]
    await network.set_routes(port, wanted)
    assert sorted(await network.routes(port), key=str) == sorted(wanted, key=str)
    for prefix, eid in ((NET4, EID4), (NET6, EID6)):
        text = namespace.ip("route", "get", str(prefix[9]))
        assert f"dev {port}" in text
        assert f"src {eid.ip}" in text


async def test_only_routes_that_differ_are_changed(
    network: Network, namespace: Namespace, port: str
) -> None:
    await ready(network, port)
    namespace.ip("route", "add", "10.77.0.0/16", "dev", port)  # not ours
    moved = Route(NET4, port, EID4.ip)
    stays = Route(ipaddress.ip_network("10.66.3.1/32"), port)
    goes = Route(NET6, port)
    await network.set_routes(port, [Route(NET4, port), stays, goes])
    assert set(await network.routes(port)) == {Route(NET4, port), stays, goes}
    mark = ("proto", str(PROTOCOL), "scope", "link", "advmss", "1333")
    namespace.ip("route", "replace", str(stays.prefix), "dev", port, *mark)
    assert await network.set_routes(port, [moved, stays])
    assert set(await network.routes(port)) == {moved, stays}
    assert not await network.set_routes(port, [moved, stays])
    routes = namespace.ip("route", "show", "dev", port)
    assert "10.77.0.0/16" in routes
    assert "advmss 1333" in routes, "what is as wanted is not written again"


async def test_metrics_and_tables_are_kept_apart(network: Network, port: str) -> None:
    await ready(network, port)
    for prefix in (NET4, NET6):
        assert await network.routes(port, table=1077) == []
        plain = Route(prefix, port)
        second = Route(prefix, port, metric=2000)
        other = Route(prefix, port, table=1077)
        await network.set_routes(port, [plain, second])
        await network.set_routes(port, [other], table=1077)
        assert set(await network.routes(port)) == {plain, second}
        assert await network.routes(port, table=1077) == [other]
        await network.set_routes(port, [second])
        assert await network.routes(port) == [second]
        await network.set_routes(port, [], table=1077)
        assert await network.routes(port, table=1077) == []


@pytest.mark.guarantee
async def test_foreign_routes_are_not_deleted(
    network: Network, namespace: Namespace, port: str
) -> None:
    await ready(network, port)
    foreign = {NET4: "-4", NET6: "-6"}
    for prefix, family in foreign.items():
        namespace.ip(family, "route", "add", str(prefix), "dev", port, "metric", "7")
    await network.set_routes(port, [Route(prefix, port) for prefix in foreign])
    await network.set_routes(port, [])
    assert await network.routes(port) == []
    for prefix, family in foreign.items():
        assert str(prefix) in namespace.ip(family, "route", "show", "dev", port, "metric", "7")


async def test_a_refused_route_is_named(network: Network, port: str) -> None:
    await ready(network, port)
    bad = Route(NET4, port, ipaddress.ip_address("10.9.9.9"))  # not an address of ours
    with pytest.raises(NetworkError, match=str(NET4)) as caught:
        await network.set_routes(port, [bad])
    assert caught.value.errno == errno.EINVAL


async def test_an_interface_recreated_is_found_again(
    network: Network, namespace: Namespace, port: str
) -> None:
    await network.up(port)
    first = network.index(port)
    namespace.ip("link", "del", port)
    namespace.ip("link", "add", port, "type", "bridge")
    await network.up(port)
    assert network.index(port) != first
    await network.set_routes(port, [Route(NET4, port)])
    assert await network.routes(port) == [Route(NET4, port)]


async def test_an_unknown_interface_is_named(network: Network) -> None:
    with pytest.raises(NetworkError, match="interface wg-none: No such device"):
        network.index("wg-none")


async def is_woken(listener: ChangeListener) -> bool:
    """Consume the queued events; return whether one of them ends ``wait``.

    The kernel queues an event before it acknowledges the change, so nothing is waited for.
    """
    wakeups = 0
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0):
            while True:
                await listener.wait()
                wakeups += 1
    return wakeups > 0


async def test_network_changes_wake_the_netlink_monitor(
    network: Network, namespace: Namespace, port: str
) -> None:
    namespace.run("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")  # It adds routes later.
    with namespace.entered():
        listener = network.changes()
    with listener:
        await network.up(port)
        assert await is_woken(listener), "a link"
        await network.add_address(port, EID4)
        assert await is_woken(listener), "a new address"
        await network.delete_address(port, EID4)
        assert await is_woken(listener), "a deleted address"
        namespace.ip("route", "add", "10.78.0.0/16", "dev", port)
        assert await is_woken(listener), "another program's route"

        async with asyncio.timeout(30):  # The link itself may report changes for a while.
            while True:
                await network.set_routes(port, [Route(NET4, port)])
                await network.set_routes(port, [])
                if not await is_woken(listener):
                    break


async def test_a_netlink_socket_overflow_is_reported_as_a_change(
    network: Network, namespace: Namespace, port: str, tmp_path: Path
) -> None:
    """Our own routes wake nobody, but when they overflow the socket other events may be lost."""
    namespace.run("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")
    await network.up(port)
    with namespace.entered():
        listener = network.changes()
    with listener:
        route = f"{NET4} dev {port} proto {PROTOCOL}"
        changes = tmp_path / "changes"
        changes.write_text(f"route add {route}\nroute del {route}\n" * 3000)
        namespace.ip("-batch", str(changes))
        assert await is_woken(listener)
        await network.add_address(port, EID4)
        assert await is_woken(listener)


def test_sysctls_are_those_of_the_namespace(namespace: Namespace, port: str) -> None:
    path = ("net", "ipv6", "conf", port, "forwarding")
    with namespace.entered():
        sysctl.write(*path, value=1)
        assert sysctl.read(*path) == "1"
        sysctl.write(*path, value=0)
    assert namespace.run("cat", f"/proc/sys/{'/'.join(path)}").strip() == "0"
    assert PROTOCOL > 4


@pytest.mark.slow
async def test_netlink_dumps_are_complete_when_concurrent_or_after_a_cancelled_dump(
    network: Network, port: str
) -> None:
    """A netlink socket runs one dump at a time, and refuses another with EBUSY."""
    await ready(network, port)
    wanted = [Route(host, port, EID4.ip) for host in NET4.subnets(new_prefix=32)]
    wanted += [Route(part, port, EID6.ip) for part in NET6.subnets(new_prefix=72)]
    await network.set_routes(port, wanted)
    for _ in range(5):
        cancelled = asyncio.ensure_future(network.routes(port))
        for _ in range(3):
            await asyncio.sleep(0)
        cancelled.cancel()
        routes, addresses, again = await asyncio.gather(
            network.routes(port), network.addresses(), network.routes(port)
        )
        assert sorted(routes, key=str) == sorted(again, key=str) == sorted(wanted, key=str)
        assert {state.interface for state in addresses} >= {EID4, EID6}
