"""The wanted settings of systemd-resolved. The real one runs in tests/e2e/agent."""

import ipaddress
import tomllib

import pytest

from wgmap_agent.config import AgentConfig
from wgmap_agent.host.names import resolved

CONFIG = """
[agent]
name = "a1"
prefixes = ["10.66.1.1/32"]
overlay = ["10.66.0.0/15", "fd66::/64"]
[[server]]
name = "ms1"
control_key = "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE="
endpoint = "192.0.2.1:51822"
control_address = "fd77:676d:6170::1"
"""


def test_only_the_domain_and_the_reverse_zones_go_to_the_agent() -> None:
    config = AgentConfig.model_validate(tomllib.loads(CONFIG))
    settings = resolved.link_settings(config, has_search_domain=False)
    values = {name: value for name, _, value in settings}
    assert values["DefaultRoute"] is False
    assert values["Domains"] == [
        ("wgmap", False),
        ("66.10.in-addr.arpa", True),
        ("67.10.in-addr.arpa", True),
        (f"{'0.' * 12}6.6.d.f.ip6.arpa", True),
    ]
    assert settings[-1].name == "DNS", "until the rest is set, the server would get other names"


@pytest.mark.parametrize(("own", "interface"), [("1/32", "wgm-data"), ("0/24", "wgm-agent")])
def test_the_dns_settings_go_on_an_interface_that_has_an_address(own: str, interface: str) -> None:
    config = AgentConfig.model_validate(tomllib.loads(CONFIG.replace("1/32", own)))
    assert resolved.Resolved(config, ipaddress.ip_address("fd77::1")).interface == interface


@pytest.mark.parametrize("text", ["10.66.0.0/15", "10.66.1.1/32", "fd66::/62", "0.0.0.0/0"])
def test_reverse_dns_zones_cover_exactly_their_prefix(text: str) -> None:
    prefix = ipaddress.ip_network(text)
    zones = list(resolved.reverse_zones(prefix))
    for address in (prefix[0], prefix[-1]):
        assert any(f".{address.reverse_pointer}".endswith(f".{zone}") for zone in zones)
    bits, step = (32, 8) if prefix.version == 4 else (128, 4)
    sizes = [2 ** (bits - step * (zone.count(".") - 1)) for zone in zones]
    assert sum(sizes) == prefix.num_addresses
