"""A host finds its cluster after all servers were replaced, and no removed server captures it."""

from collections import Counter
from ipaddress import IPv6Address, ip_address

import pytest

from support.fakes.signer import Signer
from support.sim.agents.host import CONTROL_PORT, Host
from support.sim.agents.lab import Lab
from support.sim.agents.network import Fault
from support.sim.agents.server import ServerHost
from wgmap.addresses import HostPort, IPAddress
from wgmap.protocol import search
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.joining import InvitedServer
from wgmap_agent.core.control.server_search import DISTRUST_S
from wgmap_cluster.responder.searches import SOURCE_RATE
from wgmap_cluster.state.rows import SigningKey
from wgmap_cluster.stream.messages import Removed

FIND_S = 20.0
SEARCHER = ip_address("198.51.100.1")
ALWAYS = 1 << 30  # as the count of a fault


class Forger(ServerHost):
    """A removed server at its old address. It is near the host, and signs with the key it knew."""

    def __init__(self, lab: Lab, number: int, stolen: SigningKey, links: int) -> None:
        super().__init__(lab.network, number, generation=666)
        endpoints = (HostPort(str(self.addresses[0]), CONTROL_PORT),)
        itself = InvitedServer(bytes(self.info.control_key), endpoints, number)
        self._signer = Signer(stolen.number, stolen.secret, (itself,))
        self._signer.rotate(links)
        self.queries = 0
        lab.network.set_delay(self, lab.hosts[0], 0.0)

    def answer_search(self, query: bytes, _source: IPAddress, /) -> bytes | None:
        self.queries += 1
        return self._signer.answer(query)

    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        """Ignore a message."""


def start(nat: str | None = None) -> tuple[Lab, Host, SigningKey]:
    """Return a cluster, a host that has learned its key through a tunnel, and that key."""
    lab = Lab(delay=0.02, agents=0)
    lab.rotate_key()
    host = lab.add_host(1, nat=nat)
    lab.start()
    assert host.saved.cluster_key is not None
    return lab, host, lab.state.cluster_keys[1]


def replace_all(lab: Lab) -> None:
    for number in (1, 2, 3):
        lab.replace_server(number)


def tunnels(host: Host) -> set[bytes]:
    return set(host.control.peers)


def members(lab: Lab) -> set[bytes]:
    return {server.control_key for server in lab.state.servers.values()}


@pytest.mark.parametrize("nat", [None, "symmetric"])
def test_a_host_that_was_off_finds_the_new_servers_at_one_old_address(nat: str | None) -> None:
    lab, host, _ = start(nat)
    host.power_off()
    for _ in range(5):  # The chain needs more than one page.
        replace_all(lab)
    for server in lab.servers[:2]:
        server.die()
    lab.network.faults += [Fault("search.query"), Fault("search.answer", skip=1)]
    host.power_on()
    lab.wait_until(lab.is_registered, FIND_S)
    assert tunnels(host) == members(lab)
    assert host.saved.cluster_key is not None
    assert host.saved.cluster_key.number == 16
    searches = host.counter("server_searches")
    lab.run(60.0)
    assert host.counter("server_searches") == searches


def test_a_host_that_never_ran_finds_the_new_servers_with_its_configured_cluster_key() -> None:
    lab = Lab(delay=0.02, agents=0)
    host = lab.add_host(1)
    host.cluster_key = lab.rotate_key()
    replace_all(lab)
    host.start()
    lab.wait_until(lab.is_registered, FIND_S)
    assert tunnels(host) == members(lab)


@pytest.mark.parametrize("links", [0, 30])
def test_a_removed_server_does_not_capture_a_host_whose_server_answers(links: int) -> None:
    lab, host, stolen = start()
    host.power_off()
    lab.remove_server(1)
    lab.rotate_key()
    forger = Forger(lab, 1, stolen, links)
    # At first only the forger is reachable, and the others never get a query.
    lab.network.faults.append(Fault("search.answer", source="ms2", count=ALWAYS))
    lab.servers[2].die()
    lab.servers[1].die()
    host.power_on()
    lab.wait_until(lambda: forger.queries, FIND_S)
    lab.servers[1].revive()
    lab.wait_until(lab.is_registered, FIND_S)
    lab.run(10.0)
    assert tunnels(host) == members(lab)
    assert host.counter("server_list_found") == 0


def test_a_removed_servers_faster_answer_under_the_old_cluster_key_is_not_adopted() -> None:
    lab, host, stolen = start()
    host.power_off()
    replace_all(lab)
    forger = Forger(lab, 1, stolen, links=0)
    host.power_on()
    lab.wait_until(lab.is_registered, FIND_S)
    assert forger.queries
    assert tunnels(host) == members(lab)


@pytest.mark.slow
def test_a_longer_forged_key_chain_stops_the_search_and_is_reported() -> None:
    lab, host, stolen = start()
    host.power_off()
    replace_all(lab)
    forger = Forger(lab, 1, stolen, links=30)
    host.power_on()
    lab.run(FIND_S)
    assert any("both claim to be the cluster" in problem.what for problem in host.status().problems)
    lab.network.faults += [Fault("search.answer", name, count=8) for name in ("ms2", "ms3")]
    lab.run(120.0)
    assert host.counter("server_list_found") == 0, "even when the true answers were lost"
    forger.die()
    lab.wait_until(lab.is_registered, DISTRUST_S + 60.0)
    assert tunnels(host) == members(lab)


def test_a_host_never_returns_to_a_server_that_it_knows_to_be_gone() -> None:
    lab, host, stolen = start()
    removed_key = lab.servers[0].info.control_key
    lab.remove_server(1)
    lab.run(5.0)
    assert removed_key in tunnels(host), "the removal is announced only together with the next key"
    key = lab.rotate_key()
    lab.wait_until(lambda: removed_key not in tunnels(host), FIND_S)
    forger = Forger(lab, 1, stolen, links=30)
    for server in lab.servers[1:]:
        server.die()
    host.reboot()
    assert not lab.world.run(120.0, lambda: tunnels(host) - members(lab))
    assert forger.queries
    assert host.saved.cluster_key == key


def test_a_list_from_a_server_that_lags_is_ignored() -> None:
    lab, host, _ = start()
    lagging = lab.servers[1]
    lagging.is_cut_off = True  # It keeps its lease.
    lab.remove_server(1)
    key = lab.rotate_key()
    lab.wait_until(lambda: host.saved.cluster_key == key, 1000.0)
    lab.servers[2].die()
    host.reboot()
    lab.run(FIND_S)
    assert (tunnels(host), host.saved.cluster_key) == (members(lab), key)


def test_a_changed_configuration_overrides_the_learned_cluster_key() -> None:
    lab, host, _ = start()
    host.stop()
    host.saved.cluster_key = ClusterKey.of(99, bytes(32))  # as after a capture
    host.cluster_key = ClusterKey(1, lab.state.cluster_keys[1].public)
    host.start()
    lab.wait_until(lambda: host.saved.cluster_key == host.cluster_key, FIND_S)


def test_a_server_answers_searches_only_with_the_cluster_key_and_while_in_the_cluster() -> None:
    lab = Lab(agents=0)
    key = lab.rotate_key()
    server = lab.servers[0]
    nonce = bytes(search.NONCE_BYTES)
    query = search.Query(key, nonce).encode()
    invalid_queries = (
        search.Query(ClusterKey.of(1, bytes(32)), nonce).encode(),
        search.Query(key._replace(number=2), nonce).encode(),
        search.Query(key, nonce).seal(search.QUERY, bytes(2)),  # without the padding
    )
    assert not any(server.answer_search(data, SEARCHER) for data in invalid_queries)
    answered = Counter(bool(server.answer_search(query, SEARCHER)) for _ in range(1000))
    assert answered[True] == pytest.approx(SOURCE_RATE.burst, abs=1)
    assert server.answer_search(query, SEARCHER + 1), "a flood uses up only its sender's share"
    server.set_lease(0.0)
    assert not server.answer_search(query, SEARCHER + 1), "it may have been removed"
    lab.remove_server(3)
    assert not lab.servers[1].answer_search(query, SEARCHER), "the key is retired"
    lab.rotate_key()
    assert server.answer_search(query, SEARCHER + 1), "links need no lease"
    server.service.on_replica_message(Removed(), lab.now)
    assert not server.answer_search(query, SEARCHER + 1)
