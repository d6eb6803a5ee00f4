"""Firewalls and Docker, as their packages set them up, on the host of an agent."""

import logging

import pytest

from rollout.fleet import Fleet, eid
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.ping import first_reply_ms

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
# The commands that enable and disable each firewall. None is configured for wgmap, but the tests
# need ssh.
NEIGHBOURS = {
    "firewalld": ("systemctl start firewalld", "systemctl stop firewalld"),
    "ufw": ("ufw allow ssh && ufw --force enable", "ufw --force reset"),
    "docker": ("systemctl start docker", "systemctl stop docker docker.socket containerd"),
}
HOST = "a1"
PEER = "a2"
COUNT_RULES = "nft --terse list ruleset | wc -l"
MEGABYTES = 20
SERVE = (
    f"head -c {MEGABYTES}M /dev/urandom > /tmp/big && systemd-run --unit=big"
    f" python3 -m http.server --bind {eid(PEER)} --directory /tmp 8000"
)
FETCH = (
    'python3 -c "from urllib.request import urlopen;'
    f" print(len(urlopen('http://{eid(PEER)}:8000/big', timeout=60).read()))\""
)

# A namespace on Docker's bridge stands in for a container, because the machines have no image
# registry.
INSIDE = "nsenter --net --target $(systemctl show --value -p MainPID box)"
CONTAINER = (
    "systemd-run --unit=box -p Type=exec -p PrivateNetwork=yes sleep infinity"
    " && ip link add box up master docker0 type veth"
    " peer name eth0 netns $(systemctl show --value -p MainPID box)"
    f" && {INSIDE} sh -ec 'ip addr add 172.17.0.2/16 dev eth0; ip link set eth0 up;"
    " ip route add default via 172.17.0.1; ping -c1 -W5 172.17.0.1'"
)


@pytest.mark.parametrize("neighbour", NEIGHBOURS)
def test_tunnels_work_beside_the_rules_of_other_firewalls_and_docker(
    fleet: Fleet, neighbour: str
) -> None:
    """Check first packets in both directions, and a long transfer across an agent restart."""
    begin, end = NEIGHBOURS[neighbour]
    rules = int(fleet.on(HOST, COUNT_RULES))
    fleet.on(HOST, begin)
    fleet.on(PEER, SERVE)
    try:
        # Both programs return before they are ready.
        fleet.until(lambda: int(fleet.on(HOST, COUNT_RULES)) > rules, f"{neighbour} adds rules")
        fleet.until(lambda: fleet.on(PEER, "ss -Hltn sport = 8000"), "the web server listens")
        for source, target in ((HOST, PEER), (PEER, HOST)):
            for sender, other in ((source, target), (target, source)):
                request(fleet.socket(sender), {"op": "forget", "eid": eid(other)})
            reply = first_reply_ms(fleet.site.machines[source].netns, eid(target), 5.0)
            LOG.info("%s, first reply from %s: %s ms", neighbour, target, reply)
            assert reply is not None
        assert fleet.on(HOST, FETCH) == str(MEGABYTES << 20)
        with fleet.watch(HOST, PEER) as watched:
            fleet.on(HOST, "systemctl restart wgmap-agent")
            fleet.settle()
        assert watched.is_undisturbed, watched
        assert fleet.agent(HOST)["problems"] == []
        if neighbour == "docker":
            check_container(fleet)
    finally:
        fleet.on(PEER, "systemctl stop big")
        fleet.on(HOST, end)


def check_container(fleet: Fleet) -> None:
    """Run the same connectivity checks from a container behind Docker's masquerading."""
    try:
        fleet.on(HOST, CONTAINER)
        for sender, other in ((HOST, PEER), (PEER, HOST)):
            request(fleet.socket(sender), {"op": "forget", "eid": eid(other)})
        ping = f"{INSIDE} ping -nq -i 0.02 -W 5 {eid(PEER)}"
        assert " 50 received" in fleet.on(HOST, f"{ping} -c 50")
        assert fleet.on(HOST, f"{INSIDE} {FETCH}") == str(MEGABYTES << 20)
        restart = f"{ping} -c 400 & systemctl restart wgmap-agent; wait"
        assert " 400 received" in fleet.on(HOST, restart)
    finally:
        fleet.on(HOST, "systemctl stop box", check=False)
