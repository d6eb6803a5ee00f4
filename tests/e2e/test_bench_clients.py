"""The simulated clients of the benches against the real thing: servers, an agent, wireguard-go."""

from pathlib import Path

import pytest
from agents.caller import Caller
from clients.members import members
from clients.place import enrol, simulated_clients
from clients.registrations import Kind

from support.lab import running_lab
from support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(180)]


def test_members_register_move_and_are_met(tmp_path: Path) -> None:
    hosts = members(0, 6)
    with running_lab(tmp_path, "--servers", "1", "--agents", "1") as lab:
        inventory = lab.file
        with simulated_clients(lab.directory, inventory) as them:
            enrol(inventory, hosts, anywhere=True)
            assert them.join(0, len(hosts), 2)["registered"] >= len(hosts)
            status = lab.status()
            assert status["mappings"] == len(hosts) + 2  # and the agent's own, of both families
            caller = Caller(inventory.agents[0].netns)
            met = caller.contact([one.eid for one in hosts], 2)
            assert (len(met.took_ms), met.lost) == (len(hosts), 0)
            assert caller.exchange([one.eid for one in hosts], 0.1, 0.5)[1] > 0
            caller.close()
            counts = them.counts()
            assert counts["handshakes"] >= len(hosts)  # data tunnels
            assert counts["notifications"] >= len(hosts)  # each was notified of the agent
            moved = them.registrations("ms1", 2, 0.5, Kind.MOVED)
            assert moved["count"] > 0
            assert moved["lost"] == 0
            found = lab.resolve(hosts[0].eid)
            assert any(str(place) in str(found) for place in hosts[0].places)
            them.live()
            wait_until(lambda: them.counts()["keepalives"] >= len(hosts), "all keep alive", 40)
            assert them.answered()
