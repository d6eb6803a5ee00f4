"""Servers notify the subscribers of a mapping when it changes, over real WireGuard."""

import ipaddress
import json
from functools import partial

import pytest

from support.lab import Lab
from support.lisp_client import KEY, Voice, silenced
from support.netns import paused
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.lisp.messages import Locator
from wgmap.wg.keys import PublicKey
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry

pytestmark = pytest.mark.netns
AS_THE_LAB = ("--allowed-endpoint", "192.0.2.0/24", "--allowed-endpoint", "2001:db8:6::/64")


def owners(lab: Lab, agent: AgentEntry) -> dict[IPNetwork, str]:
    """Return the peer's key for each allowed prefix on an agent's data device."""
    text = lab.run(agent.netns, "wg", "show", agent.data_interface, "allowed-ips")
    keys: dict[IPNetwork, str] = {}
    for line in text.splitlines():
        key, _, prefixes = line.partition("\t")
        keys |= {ipaddress.ip_network(each): key for each in prefixes.split() if each != "(none)"}
    return keys


def owner(lab: Lab, agent: AgentEntry, address: str) -> str | None:
    """Return the key of the peer to which WireGuard would send a packet for this address."""
    eid = ipaddress.ip_address(address)
    matching = [(each.prefixlen, key) for each, key in owners(lab, agent).items() if eid in each]
    return max(matching)[1] if matching else None


def counters(lab: Lab, agent: AgentEntry) -> dict[str, int]:
    status = wait_until(lambda: lab.agent_status(agent), f"{agent.name} answers")
    values: dict[str, int] = status["counters"]
    return values


def key(number: int) -> bytes:
    return bytes([number]) + KEY[1:]


def locator(agent: AgentEntry, number: int) -> Locator:
    return Locator(agent.underlay[0], 51820, key(number))


@pytest.mark.slow
def test_a_paused_subscriber_does_not_hold_up_the_others(lab: Lab, base: int) -> None:
    """The subscribers send nothing, so only a notification can bring them the new key."""
    first, _, silent = lab.file.agents[:3]
    moved = lab.file.agent("a4")
    eid = str(moved.eids[0])
    for holder in (first, silent):
        assert lab.ping(holder, moved) is not None
    with silenced(lab, "a4"), Voice(moved) as voice:
        pid = silent.pids["agent"]
        assert pid is not None
        with paused(pid):
            datagram = voice.register_bytes(base, locator(moved, 1))
            assert voice.register(lab.file.servers[0], datagram) is not None
            wait_until(lambda: owner(lab, first, eid) == str(PublicKey(key(1))), "a1 has the key")
            assert owner(lab, silent, eid) != str(PublicKey(key(1)))
        wait_until(lambda: owner(lab, silent, eid) == str(PublicKey(key(1))), "a3 has it as well")


@pytest.mark.slow
def test_an_agent_notices_a_restarted_responder_and_gets_its_notifications(
    lab: Lab, base: int
) -> None:
    holder = lab.file.agents[0]
    moved = lab.file.agent("a4")
    eid = str(moved.eids[0])
    assert lab.ping(holder, moved) is not None

    def asked(what: str) -> int:
        """Return a counter after a trace, which makes the idle agent contact every server."""
        request(holder.socket, {"op": "trace", "eid": eid})
        return counters(lab, holder).get(what, 0)

    # The agent can notice a restart only if it knew the responder's former identity.
    def knows_all_responders() -> bool:
        asked("notification_received")
        saved = json.loads((holder.state_dir / "state.json").read_text())
        return sum(any(bytes.fromhex(each)) for each in saved["incarnations"].values()) == 3

    wait_until(knows_all_responders, "it knows all three")
    before = asked("server_restarted")
    former = [pid for name in lab.server_names for pid in lab.pids(name, ["responder"])]
    assert len(former) == 3
    kill(*former)
    wait_until(
        lambda: asked("server_restarted") >= before + 3,
        "the agent noticed three new responders",
    )
    # The agent subscribes again by its checks.
    wait_until(
        lambda: not counters(lab, holder)["now.peers_subscriptions_0"],
        "every peer has a subscription",
    )
    with silenced(lab, "a4"), Voice(moved) as voice:
        for number in range(2, 14):
            datagram = voice.register_bytes(base + number, locator(moved, number))
            assert voice.register(lab.file.servers[number % 3], datagram) is not None
        last = str(PublicKey(key(13)))
        wait_until(lambda: owner(lab, holder, eid) == last, "the last of them is pushed")


@pytest.mark.slow
def test_a_more_specific_prefix_moves_to_its_new_peer_without_a_routing_gap(
    lab: Lab, base: int
) -> None:
    asker = lab.file.agents[0]
    inner = lab.file.agent("a3")
    outer = lab.file.agent("a4")
    wide = ipaddress.ip_network("10.66.64.0/18")
    narrow = ipaddress.ip_network("10.66.70.0/24")
    add_prefix(lab, outer, wide)
    try:
        with silenced(lab, "a3"), silenced(lab, "a4"), Voice(inner) as a3, Voice(outer) as a4:
            servers = lab.file.servers
            register = a4.register_bytes(base + 50, locator(outer, 50), prefixes=[wide])
            assert a4.register(servers[0], register)
            lab.ping(asker, outer, eid=ipaddress.ip_address("10.66.70.9"), wait_s=1)
            wait_until(
                lambda: owner(lab, asker, "10.66.70.9") == str(PublicKey(key(50))), "wide is held"
            )
            add_prefix(lab, inner, narrow)

            def is_carved_out() -> bool:
                outer_key = str(PublicKey(key(50)))
                assert owner(lab, asker, "10.66.64.1") == outer_key, "the rest stays reachable"
                return owner(lab, asker, "10.66.70.9") != outer_key

            wait_until(is_carved_out, "the wide mapping is pushed without the new prefix")
            register = a3.register_bytes(base + 51, locator(inner, 51), prefixes=[narrow])
            assert a3.register(servers[1], register)

            def is_found() -> bool:
                lab.ping(asker, inner, eid=ipaddress.ip_address("10.66.70.9"), wait_s=1)
                return owner(lab, asker, "10.66.70.9") == str(PublicKey(key(51)))

            wait_until(is_found, "the narrow mapping is held")
            # An answer for the rest of the wide prefix omits the narrow prefix.
            reply = a3.ask(servers[2], ipaddress.ip_address("10.66.71.1"), wait_s=TIMEOUT_S)
            assert reply is not None
            parts = [record.eid.prefix for record in reply.records if record.locators]
            assert ipaddress.ip_address("10.66.71.1") in max(parts, key=lambda net: net.prefixlen)
            assert not any(narrow.overlaps(part) for part in parts)
            assert owner(lab, asker, "10.66.64.1") == str(PublicKey(key(50)))
    finally:
        for agent in (inner, outer):
            set_prefixes(lab, agent, *(f"{eid}" for eid in agent.eids))


def add_prefix(lab: Lab, agent: AgentEntry, prefix: IPNetwork) -> None:
    set_prefixes(lab, agent, *map(str, agent.eids), str(prefix))


def set_prefixes(lab: Lab, agent: AgentEntry, *prefixes: str) -> None:
    arguments = [word for prefix in prefixes for word in ("--prefix", prefix)]
    lab.wgmap("peer", "set", agent.name, *arguments)


@pytest.mark.drill
def test_a_lookup_returns_all_registered_locators_in_order(lab: Lab, base: int) -> None:
    agent = lab.file.agent("a4")
    lab.wgmap(
        "peer",
        "set",
        "a4",
        "--allowed-endpoint",
        "198.51.100.0/24",
        "--allowed-endpoint",
        "2001:db8:9::/48",
    )
    wanted = [
        ("2001:db8:9::7", 51820, 1, 30),
        ("198.51.100.7", 51820, 1, 70),
        ("198.51.100.9", 40_000, 2, 100),
        ("2001:db8:9::1", 51821, 255, 0),
        (str(agent.underlay[0]), 51820, 2, 50),
    ]
    try:
        with silenced(lab, "a4"), Voice(agent) as voice:
            locators = [
                Locator(ipaddress.ip_address(at), port, voice.key, priority=priority, weight=weight)
                for at, port, priority, weight in wanted
            ]
            assert voice.register(lab.file.servers[0], voice.register_bytes(base + 80, *locators))
            for server in lab.file.servers:
                reply = wait_until(partial(voice.ask, server, agent.eids[1], refresh=True))
                assert len(reply.records) == 2
                assert [
                    (str(at.address), at.port, at.priority, at.weight)
                    for at in reply.records[0].locators[:-1]  # The last one is the relay.
                ] == wanted
            shown = json.loads(lab.wgmap("resolve", str(agent.eids[0]), "--json"))["endpoints"]
            assert [at["address"] for at in shown] == [at for at, *_ in wanted]
    finally:
        lab.wgmap("peer", "set", "a4", *AS_THE_LAB)


def test_a_peer_cannot_register_a_victims_address_as_its_endpoint(lab: Lab, base: int) -> None:
    agent = lab.file.agent("a4")
    victim = ipaddress.ip_address("192.0.2.200")
    server = lab.file.servers[0]
    lab.wgmap("peer", "set", "a4", "--no-allowed-endpoints")
    try:
        aim(lab, agent, victim, server, base)
    finally:
        lab.wgmap("peer", "set", "a4", *AS_THE_LAB)


def aim(lab: Lab, agent: AgentEntry, victim: IPAddress, server: ServerEntry, base: int) -> None:
    """Register the victim through a control tunnel whose packets have its address as source."""
    rule = f"type filter hook postrouting priority 400; udp dport 51822 ip saddr set {victim};"
    with silenced(lab, "a4"), Voice(agent) as voice:
        proof = wait_until(partial(voice.probe, server))
        own = Locator(*proof.endpoint, voice.key)
        third = Locator(victim, own.port, voice.key)
        redirected = proof._replace(endpoint=Endpoint(victim, own.port))
        forged = voice.register_bytes(base + 90, third, own, proofs=(redirected, proof))

        def stored() -> list[str]:
            mapping = lab.resolve(agent.eids[0], server)
            return [f"{at['address']}:{at['port']}" for at in mapping["endpoints"]]

        def is_committed() -> bool:
            voice.send(server, forged)  # The answer goes to the victim.
            return str(proof.endpoint) in stored()

        wait_until(partial(voice.ask, server, agent.eids[0]), "the tunnel has a session")
        lab.run(agent.netns, "nft", f"table ip forge {{ chain out {{ {rule} }}; }}")
        try:
            wait_until(is_committed, "the endpoint that was proved is accepted")
        finally:
            lab.run(agent.netns, "nft", "delete table ip forge")
        assert stored() == [str(proof.endpoint)]


@pytest.mark.slow
def test_after_a_move_the_new_outer_address_is_accepted(lab: Lab) -> None:
    agent = lab.file.agent("a4")
    lab.wgmap("peer", "set", "a4", "--no-allowed-endpoints")
    old = f"{agent.underlay[0]}/24"
    new = "192.0.2.114/24"
    port = agent.underlay_port

    def served(address: str) -> bool:
        at = lab.resolve(agent.eids[0])["endpoints"]
        return address.partition("/")[0] in {each["address"] for each in at}

    try:
        lab.run(agent.netns, "ip", "addr", "add", new, "dev", port)
        lab.run(agent.netns, "ip", "addr", "del", old, "dev", port)
        wait_until(lambda: served(new) and not served(old), "the new address is served")
        assert lab.ping(lab.file.agents[0], agent) is not None
    finally:
        lab.run(agent.netns, "ip", "addr", "add", old, "dev", port, check=False)
        lab.run(agent.netns, "ip", "addr", "del", new, "dev", port, check=False)
        wait_until(lambda: served(old), "the old address is back")
        lab.wgmap("peer", "set", "a4", *AS_THE_LAB)


@pytest.mark.drill
def test_a_host_that_loses_ipv4_fails_over_to_ipv6(lab: Lab) -> None:
    """Its control tunnels and its mapping change to the servers' other family."""
    agent = lab.file.agent("a4")
    lab.wgmap("peer", "set", "a4", "--no-allowed-endpoints")
    ipv4 = f"{agent.underlay[0]}/24"

    def served() -> set[str]:
        return {endpoint["address"] for endpoint in lab.resolve(agent.eids[0])["endpoints"]}

    try:
        lab.run(agent.netns, "ip", "addr", "del", ipv4, "dev", agent.underlay_port)
        wait_until(lambda: served() == {str(agent.underlay[1])}, "only IPv6 is served")
        lab.forget(agent, lab.file.agents[0])
        assert lab.ping(agent, lab.file.agents[0]) is not None
    finally:
        lab.run(agent.netns, "ip", "addr", "add", ipv4, "dev", agent.underlay_port, check=False)
        wait_until(lambda: str(agent.underlay[0]) in served(), "IPv4 is back")
        lab.wgmap("peer", "set", "a4", *AS_THE_LAB)
