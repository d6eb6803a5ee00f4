"""Firewalls and Docker, as their packages set them up, on the host of an agent."""

import logging

import pytest

from rollout.fleet import Fleet, eid
from wgmap_agent.host.text import request
from wgmap_chaos.demo.ping import first_reply_ms

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]
# How each is switched on and off. None is configured for wgmap; ssh is what the tests come in by.
NEIGHBOURS = {
    "firewalld": ("systemctl start firewalld", "systemctl stop firewalld"),
    "ufw": ("ufw allow ssh && ufw --force enable", "ufw --force reset"),
    "docker": ("systemctl start docker", "systemctl stop docker docker.socket containerd"),
}
HOST, PEER = "a1", "a2"
COUNT_RULES = "nft list ruleset | wc -l"
MEGABYTES = 20
SERVE = (
    f"head -c {MEGABYTES}M /dev/urandom > /tmp/big && systemd-run --unit=big"
    f" python3 -m http.server --bind {eid(PEER)} --directory /tmp 8000"
)
FETCH = (
    'python3 -c "from urllib.request import urlopen;'
    f" print(len(urlopen('http://{eid(PEER)}:8000/big', timeout=60).read()))\""
)


@pytest.mark.parametrize("neighbour", NEIGHBOURS)
def test_tunnels_work_with_others_rules(fleet: Fleet, neighbour: str) -> None:
    """First packets each way, a long transfer, a restart of the agent meanwhile."""
    begin, end = NEIGHBOURS[neighbour]
    rules = int(fleet.on(HOST, COUNT_RULES))
    fleet.on(HOST, begin)
    fleet.on(PEER, SERVE)
    try:
        # Both programs return before they are ready.
        fleet.until(lambda: int(fleet.on(HOST, COUNT_RULES)) > rules, f"{neighbour} adds rules")
        fleet.until(lambda: fleet.on(PEER, "ss -Hltn sport = 8000"), "the web server listens")
        for source, target in ((HOST, PEER), (PEER, HOST)):
            for one, other in ((source, target), (target, source)):
                request(fleet.socket(one), {"op": "forget", "eid": eid(other)})
            reply = first_reply_ms(fleet.site.machines[source].netns, eid(target), 5.0)
            LOG.info("%s, first reply from %s: %s ms", neighbour, target, reply)
            assert reply is not None
        assert fleet.on(HOST, FETCH) == str(MEGABYTES << 20)
        with fleet.watch(HOST, PEER) as watched:
            fleet.on(HOST, "systemctl restart wgmap-agent")
            fleet.settle()
        assert watched.unhurt, watched
        assert fleet.agent(HOST)["problems"] == []
        if neighbour == "docker":  # the unit's sandbox lets the agent run nft
            assert '"docker0"' in fleet.on(HOST, "nft list table inet wgmap_wgm-tun")
    finally:
        fleet.on(PEER, "systemctl stop big")
        fleet.on(HOST, end)
