"""Firewalls that deny by default. tests/e2e/test_firewalls.py has the real ufw and firewalld."""

from contextlib import AbstractContextManager

import pytest

from packaged.site import Host, Machine, Site
from support.waiting import wait_until
from wgmap_chaos.lab.errors import LabError

pytestmark = pytest.mark.netns
UDP_TIMEOUT_S = 30  # Linux remembers a single exchange for so long.


def firewall(machine: Machine, *rules: str) -> AbstractContextManager[None]:
    """Admit only replies, ICMP and what the rules accept, on all interfaces, during the block."""
    table = f"""table inet wall {{
        chain in {{
            type filter hook input priority 0; policy drop
            iif lo accept
            ct state established,related accept
            meta l4proto {{ icmp, ipv6-icmp }} accept
            {"; ".join(rules)}
        }}
    }}"""
    return machine.changed(f"nft '{table}'", "nft delete table inet wall")


def test_doctor_names_the_interface_that_a_server_must_open(site: Site) -> None:
    ports = "udp dport { 51821, 51822 } accept"
    with firewall(site.ms1, ports), pytest.raises(LabError, match="ufw allow in on wgm-ctl"):
        site.wgmap("doctor")

    newcomer = Host("web3", "192.0.2.15")
    newcomer.plug_in()
    with firewall(site.ms1, ports, "iifname { wgm-ctl, wgm-mesh } accept"):
        site.wgmap("doctor")
        newcomer.join(site.wgmap("invite web3"))
    newcomer.run(f"wgmap-agent down --config {newcomer.directory}/agent.toml")


def test_an_idle_host_behind_a_firewall_is_notified_of_a_suspension(site: Site) -> None:
    web1 = site.web1

    def is_idle() -> bool:
        return bool(web1.status()["servers"][0]["last_response_s"] > UDP_TIMEOUT_S + 3)

    def has_tunnel() -> bool:
        return f"{site.web2.overlay_address}/32" in web1.run("wg show wgm-data allowed-ips")

    with (
        firewall(web1, "udp dport 51820 accept", "iifname wgm-data accept"),
        # The agent has just been busy, which Linux would remember for two minutes.
        web1.sysctl("net.netfilter.nf_conntrack_udp_timeout_stream", UDP_TIMEOUT_S),
    ):
        wait_until(is_idle, "the agent has nothing to ask")
        assert has_tunnel()
        web1.run("nft add rule inet wall in meta l4proto udp counter")
        with site.ms1.changed("wgmap peer suspend web2", "wgmap peer resume web2"):
            wait_until(lambda: not has_tunnel(), "the tunnel ends")
            assert "packets 0 " in web1.run("nft list table inet wall"), "no message was dropped"
