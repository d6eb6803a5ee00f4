"""The kernel's WireGuard carries a user's traffic on every kind of path."""

import time
import tomllib
from functools import partial
from itertools import starmap
from pathlib import Path

import pytest
import tomli_w

from packaged.site import Host, Machine, Site
from packaged.traffic import connected, lost_during, megabyte_arrives
from support.waiting import TIMEOUT_S, wait_until
from wgmap_agent.core.data.protection import LATE_RENEWAL_S
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.control_client import request

pytestmark = pytest.mark.netns
SERVER_CONFIG = Path("/etc/wgmap/server.toml")
PUBLIC_ADDRESS = "203.0.113.7"
REKEY_AFTER_TIME_S = 120  # WireGuard's constant
RENEWED_AFTER_S = LATE_RENEWAL_S + 2 * Settings().poll_s


async def test_the_relay_carries_traffic_also_while_the_agent_restarts(site: Site) -> None:
    web1 = site.web1

    def restart() -> None:
        web1.run("systemctl restart wgmap-agent")
        web1.wait_until_registered()

    with site.web2.dropping(f"ip saddr {web1.address}", f"ip daddr {web1.address}"):
        site.renew_tunnel("relay")
        assert megabyte_arrives(site)
        assert await lost_during(site, restart) == []


def rotate_keys(*hosts: Host) -> None:
    """Let hosts change their data keys at the same time, and wait until they use the new ones."""

    def keys() -> set[str]:
        return {host.run("wg show wgm-data public-key") for host in hosts}

    old_keys = keys()
    for host in hosts:
        request(host.socket, {"op": "rotate"})
    wait_until(lambda: keys().isdisjoint(old_keys), "new keys")
    wait_until(lambda: all(host.status()["settled"] for host in hosts), "the rotation has ended")


async def test_key_rotations_lose_no_packet(site: Site) -> None:
    assert await lost_during(site, lambda: rotate_keys(site.web1)) == []
    assert await lost_during(site, lambda: rotate_keys(site.web2)) == []
    assert await lost_during(site, lambda: rotate_keys(site.web1, site.web2)) == []


def peer_value(host: Host, other: Host, column: str) -> str:
    """Return what ``wg show`` has in a column for the tunnel from one host to another."""
    rows = dict(line.split() for line in host.run(f"wg show wgm-data {column}").splitlines())
    return rows[other.run("wg show wgm-data public-key").strip()]


def wait_for_hybrid_tunnel(site: Site) -> str:
    """Wait until web1 and web2 report a hybrid tunnel, and return the preshared key it keeps.

    The key of a contact's first packets is replaced soon after the tunnel is up.
    """
    ends = (site.web1, site.web2), (site.web2, site.web1)

    def is_hybrid(host: Host, other: Host) -> bool:
        status = host.status()
        key = other.run("wg show wgm-data public-key").strip()
        kinds = [peer["kind"] for peer in status["peers"] if peer["key"] == key]
        return status["settled"] and kinds == ["hybrid"]

    def read_keys() -> set[str]:
        return {peer_value(host, other, "preshared-keys") for host, other in ends}

    def lasting_keys() -> set[str]:
        keys = read_keys()
        time.sleep(RENEWED_AFTER_S)  # Nothing shows that no renewal is due.
        return keys if keys == read_keys() else set()

    wait_until(lambda: all(starmap(is_hybrid, ends)), lambda: f"hybrid: {site.web1.status()}")
    keys = wait_until(lasting_keys, "the key is renewed")
    assert len(keys) == 1
    assert keys != {"(none)"}
    return keys.pop()


async def test_a_hybrid_tunnel_loses_no_packet_in_a_rekey_or_a_rotation(site: Site) -> None:
    """The kernel uses a preshared key only in handshakes, so a wrong one shows at the rekey."""
    ends = (site.web1, site.web2), (site.web2, site.web1)

    def handshakes() -> list[int]:
        return [int(peer_value(host, other, "latest-handshakes")) for host, other in ends]

    def wait_for_rekey() -> None:
        former = max(handshakes())
        timeout_s = REKEY_AFTER_TIME_S + TIMEOUT_S
        wait_until(lambda: min(handshakes()) > former, "a rekey", timeout_s, max_poll_s=1.0)

    def rotate(*hosts: Host) -> None:
        rotate_keys(*hosts)
        keys.append(wait_for_hybrid_tunnel(site))

    keys = [wait_for_hybrid_tunnel(site)]
    assert await lost_during(site, wait_for_rekey) == []
    assert wait_for_hybrid_tunnel(site) == keys[0], "a reset would have made a new key"

    for hosts in ((site.web1,), (site.web2,), (site.web1, site.web2)):
        assert await lost_during(site, partial(rotate, *hosts)) == []
    assert len(set(keys)) == len(keys), "each rotation renews the key"


def test_the_mtu_of_a_path_that_silently_drops_large_packets_is_measured(site: Site) -> None:
    with site.web2.dropping("meta length > 1400", "meta length > 1400"):
        site.renew_tunnel("direct")
        assert megabyte_arrives(site)
        assert " mtu " in site.web1.run(f"ip route get {site.web2.overlay_address}")


def test_a_user_reaches_the_internet_through_an_exit(site: Site) -> None:
    internet = Machine("internet", "192.0.2.254")
    internet.plug_in()
    internet.run(f"ip address add {PUBLIC_ADDRESS} dev lo")
    for host in (site.web1, site.web2):
        host.run(f"ip route add default via {internet.address}")

    def source_address() -> str:
        with connected(site.web1, internet, PUBLIC_ADDRESS) as connection:
            return str(connection.server.getpeername()[0])

    site.wgmap("peer set web2 --exit")
    with site.web1.changed("wgmap-agent exit-node use web2", "wgmap-agent exit-node off"):
        assert source_address() == site.web2.address
    assert source_address() == site.web1.address


def test_a_host_that_boots_without_udp_uses_tls(site: Site) -> None:
    settings = tomllib.loads(SERVER_CONFIG.read_text())
    settings.setdefault("control", {})["tls_port"] = 443
    SERVER_CONFIG.write_text(tomli_w.dumps(settings))
    with site.web1.dropping("meta l4proto udp", "meta l4proto udp"):
        with site.web1.rebooting():
            site.ms1.run("systemctl restart wgmap-server")
        site.renew_tunnel("relay")
        assert megabyte_arrives(site)
    with site.web1.rebooting():
        pass  # The next test need not wait until the agent tries UDP again.
