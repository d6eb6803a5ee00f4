"""Endpoints that may be DNS names: their syntax, and the pace of lookups."""

import asyncio
from ipaddress import ip_address

import pytest

from support.waiting import eventually
from wgmap.addresses import HostPort
from wgmap.net import resolver


@pytest.mark.parametrize(
    "text",
    ["ms1", "ms1.example.:443", "192.0.2.1", "192.0.2.1:9", "2001:db8::1", "[2001:db8::1]:9"],
)
def test_an_endpoint_stays_as_it_was_given(text: str) -> None:
    assert str(HostPort.parse(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", ":9", "ms1:", "ms1:0", "ms1:65536", "192.0.2.256", "224.0.0.1", "::", "a b", "a." * 70],
)
def test_a_wrong_endpoint_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"address|port"):
        HostPort.parse(text)


async def test_the_system_resolves_names() -> None:
    assert ip_address("127.0.0.1") in await resolver.lookup("localhost")


async def test_lookups_that_hang_are_neither_repeated_nor_unbounded() -> None:
    started: list[str] = []
    answered: list[str] = []
    dns_is_back = asyncio.Event()

    async def look_up(name: str) -> resolver.Addresses:
        started.append(name)
        await dns_is_back.wait()
        return ()

    names = [f"ms{number}" for number in range(20)]
    background = resolver.Resolver(lambda name, _: answered.append(name), look_up)
    task = asyncio.create_task(background.run())
    for name in names * 3:
        background.request(name)
    await eventually(lambda: bool(started))
    assert len(started) == resolver.MAX_LOOKUPS
    dns_is_back.set()
    await eventually(lambda: len(answered) >= len(names))
    task.cancel()
    assert sorted(started) == sorted(names)
