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
def test_a_parsed_endpoint_is_formatted_as_its_original_text(text: str) -> None:
    assert str(HostPort.parse(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", ":9", "ms1:", "ms1:0", "ms1:65536", "192.0.2.256", "224.0.0.1", "::", "a b", "a." * 70],
)
def test_an_endpoint_with_an_invalid_host_or_port_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"address|port"):
        HostPort.parse(text)


async def test_lookup_resolves_localhost_with_the_system_resolver() -> None:
    assert ip_address("127.0.0.1") in await resolver.lookup("localhost")


async def test_hanging_dns_lookups_are_not_repeated_and_their_concurrency_is_limited() -> None:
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
