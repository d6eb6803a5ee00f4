"""Two routers share a LAN and a service address: with keepalived, and without a floating address.

a1 and a2 are the members, and a3 is their client. tests/sim/test_groups.py has the variants.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.lab import Lab, running_lab
from support.signals import kill
from support.waiting import wait_until
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import LAN, LAN_ROUTER, PRINTER, Agent

pytestmark = [pytest.mark.netns, pytest.mark.slow]
SERVICE = "10.66.201.1"
PREFIXES = f"--prefix={LAN}", f"--prefix={SERVICE}"
KEEPALIVED = """
global_defs {{
    max_auto_priority -1
}}
vrrp_instance pair {{
    version 3
    interface {interface}
    virtual_router_id 66
    priority 100
    advert_int 0.5
    virtual_ipaddress {{
        {address}
    }}
}}
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield a lab whose group "pair" is no gateway, and whose members lack its address."""
    options = "--servers=1", "--agents=3", "--group=pair=a1,a2", "--lan"
    with running_lab(tmp_path_factory.mktemp("pair"), *options) as lab:
        lab.wgmap("group", "set", "pair", "--no-gateway-key", *PREFIXES)
        lab.floating.remove("a1")
        yield lab


def members(lab: Lab) -> tuple[Agent, ...]:
    assert lab.plan.group is not None
    return lab.plan.group.members


def group_status(lab: Lab, member: Agent) -> Any:
    return (lab.agent_status(lab.agent(member.name)) or {}).get("group") or {}


def wait_for_roles(lab: Lab) -> tuple[Agent, Agent]:
    """Wait until both members agree on one holder, and return it and the other one."""

    def roles() -> tuple[Agent, Agent] | None:
        for holder, standby in (members(lab), members(lab)[::-1]):
            views = [group_status(lab, member) for member in (holder, standby)]
            seen = [(view.get("holds"), view.get("holder")) for view in views]
            if seen == [(True, holder.name), (False, holder.name)]:
                return holder, standby
        return None

    return wait_until(roles, lambda: str([group_status(lab, each) for each in members(lab)]))


def reach(netns: str, address: object) -> None:
    wait_until(lambda: first_reply_ms(netns, str(address), 0.5), f"a reply from {address}")


def assert_served(lab: Lab, holder: Agent) -> None:
    """Wait until the client and the group reach each other, which only ``holder`` can arrange."""
    client = lab.agent("a3")
    assert lab.group.lan_netns is not None
    reach(client.netns, PRINTER)
    reach(client.netns, SERVICE)
    reach(lab.group.lan_netns, client.eids[0])
    owners = [
        peer["name"] for peer in lab.agent_status(client)["peers"] if str(LAN) in peer["eids"]
    ]
    assert owners == [holder.name]
    route = Namespace(holder.netns).ip("route", "get", str(client.eids[0]))
    assert f"src {lab.agent(holder.name).eids[0]} " in route


@contextmanager
def keepalived(member: Agent, directory: Path) -> Iterator[None]:
    config = directory / f"{member.name}.conf"
    config.write_text(KEEPALIVED.format(interface=member.lan_interface, address=LAN_ROUTER))
    argv = [
        "keepalived",
        "--dont-fork",
        "--log-console",
        "--no-syslog",
        "--vrrp",
        f"--use-file={config}",
        f"--pid={config.with_suffix('.pid')}",
        f"--vrrp_pid={config.with_suffix('.vrrp')}",
    ]
    with subprocess.Popen(shell.inside(member.netns, argv)) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def cut_off(member: Agent) -> Iterator[None]:
    """Drop all of a member's packets in the underlay and the LAN, as if its machine had died."""
    hooks = "prerouting", "postrouting"
    chains = (
        f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; }};" for hook in hooks
    )
    namespace = Namespace(member.netns)
    namespace.run("nft", f"table inet dead {{ {' '.join(chains)} }}")
    namespace.ip("link", "set", member.lan_interface, "down")
    try:
        yield
    finally:
        namespace.ip("link", "set", member.lan_interface, "up")
        namespace.run("nft", "delete table inet dead")


def route_lan_via(lab: Lab, router: object) -> None:
    assert lab.group.lan_netns is not None
    Namespace(lab.group.lan_netns).ip("route", "replace", "default", "via", str(router))


def lan_address(member: Agent) -> object:
    return LAN[member.underlay[0].packed[-1]]


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_traffic_follows_keepalived(pair: Lab, tmp_path: Path, delay_ms: float) -> None:
    pair.wgmap("group", "set", "pair", f"--address={LAN_ROUTER.ip}")
    route_lan_via(pair, LAN_ROUTER.ip)
    wait_until(
        lambda: all(group_status(pair, each).get("holds") is False for each in members(pair)),
        "no member holds the group",
    )
    # A member's status shows its decision at once, but its kernel serves until the rules follow.
    pair.settle()
    with pair.underlay(delay_ms=delay_ms), ExitStack() as stack:
        assert first_reply_ms(pair.netns("a3"), SERVICE, 1.0) is None
        for member in members(pair):
            stack.enter_context(keepalived(member, tmp_path))
        holder, standby = wait_for_roles(pair)
        assert_served(pair, holder)
        reach(standby.netns, SERVICE)
        with cut_off(holder):
            assert_served(pair, standby)
            endpoints = pair.resolve(PRINTER)["endpoints"]
            assert str(LAN_ROUTER.ip) not in [endpoint["address"] for endpoint in endpoints]
        assert_served(pair, wait_for_roles(pair)[0])


@pytest.mark.drill
def test_either_router_of_a_pair_serves_alone_without_a_floating_address(pair: Lab) -> None:
    pair.wgmap("group", "set", "pair", "--no-address")
    # The members can agree on the former holder while the other one's claim is being committed.
    # No claim is accepted after they agree, so the roles are final after one more write.
    wait_for_roles(pair)
    pair.wgmap("peer", "set", "a3", "--tag", "client")
    first, second = wait_for_roles(pair)
    # The LAN's route back is not wgmap's to move. A cloud has an API for it.
    route_lan_via(pair, lan_address(first))
    assert_served(pair, first)

    kill(pair.agent(first.name).pids["agent"])
    route_lan_via(pair, lan_address(second))
    assert_served(pair, second)
    pair.start_agents(first.name)
    assert wait_for_roles(pair) == (second, first)
    reach(first.netns, SERVICE)
    wait_until(
        lambda: SERVICE not in Namespace(first.netns).ip("address", "show"),
        "the former holder has given the service address up",
    )

    with cut_off(second):
        route_lan_via(pair, lan_address(first))
        assert_served(pair, first)
    assert wait_for_roles(pair) == (first, second)
