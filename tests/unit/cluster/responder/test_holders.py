"""The responder's view of groups. tests/sim/test_groups.py has whole failovers."""

import pytest
from msgspec.structs import replace

from support.builders.tables import (
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    prefix,
    replies,
    revocation,
    sent,
    told,
)
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.protocol import assignments
from wgmap.protocol.holding import MESSAGE, Claim, Heartbeat, decode_holder_status, encode
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.state.commands import Hold
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import HostReport, Peer
from wgmap_cluster.stream.messages import Propose

POOL = "10.66.128.0/24"
RESOLVER = "10.66.128.1/32"
GATEWAY = GroupSpec(bytes((192, 0, 2, 100)), key("gateway"))
GROUP = Peer(
    PeerNumber(9),
    "gw",
    b"",
    b"",
    DEFAULT_TENANT,
    PeerSpec((prefix(POOL), prefix(RESOLVER)), as_group=GATEWAY),
)
PHONE = Peer(
    PeerNumber(10),
    "phone",
    b"",
    b"",
    DEFAULT_TENANT,
    PeerSpec((prefix("10.66.128.2/32"),), group=PeerNumber(9), device_key=key("phone")),
)
TAKE_OVER = encode(Heartbeat(True, Claim.NEW_ADDRESS))


@pytest.fixture
def network() -> Network:
    """Return a responder that knows the holder a1, the standby a2, and a3, which is no member."""
    members = (enrolled(name) for name in ("a1", "a2"))
    return Network(
        GROUP,
        *(replace(peer, spec=replace(peer.spec, group=GROUP.number)) for peer in members),
        enrolled("a3"),
        *(mapped(f"a{number}", f"10.66.{number}.0/24") for number in (1, 2, 3)),
        mapped("a1", POOL),
        mapped("a1", RESOLVER),
    )


def test_devices_and_the_gateway_make_no_holes_in_a_pool_but_a_host_does(network: Network) -> None:
    def answer() -> set[str]:
        (reply,) = replies(network.ask("a3", "10.66.128.2/32"))
        return {str(record.eid.prefix) for record in reply.records}

    assert POOL in answer()
    assert not notifies(network.change(PHONE))
    assert POOL in answer()
    assert notifies(network.change(enrolled("a4", "10.66.128.200/32")))
    assert POOL not in answer()


def test_only_the_revocations_of_hosts_go_to_agents(network: Network) -> None:
    assert not notifies(network.change(replace(revocation(1, "a10"), is_for_agents=False)))
    pushed = notifies(network.change(revocation(2, "a11")))
    assert {record.peer_id for _, notify in pushed for record in notify.records} == {11}


def test_a_change_of_the_group_makes_its_members_report(network: Network) -> None:
    tables = network.service.consumer.tables
    for peer in (tables.peers[PeerNumber(1)], tables.peers[PeerNumber(3)]):
        report = HostReport("1.0", (), assignment(peer, tables).digest(), "")
        network.change(replace(peer, report=report))
    actions = network.change(replace(GROUP, name="access"))
    notices = [send for send in sent(actions) if send.datagram.startswith(assignments.MESSAGE)]
    assert [send.destination[0] for send in notices] == [control("a1")]


def test_a_claim_is_proposed_and_its_result_goes_to_all_members(network: Network) -> None:
    assert told(network.send("a2", TAKE_OVER)) == [Propose(0, Hold(GROUP.number, PeerNumber(2), 1))]
    actions = network.change(mapped("a2", POOL, version=2), mapped("a2", RESOLVER, version=2))
    standings = {send.destination[0]: decode_holder_status(send.datagram) for send in sent(actions)}
    assert {to: standing.is_yours for to, standing in standings.items()} == {
        control("a1"): False,
        control("a2"): True,
    }


@pytest.mark.parametrize("fault", ["no lease", "suspended", "no member", "malformed", "too long"])
def test_an_invalid_or_unauthorised_claim_to_be_holder_is_not_proposed(
    network: Network, fault: str
) -> None:
    if fault == "no lease":
        network.lease(0.0)
    elif fault == "suspended":
        network.change(replace(GROUP, suspended=True))
    malformed = {"malformed": MESSAGE + b"\x93\x01\xc3\x07", "too long": TAKE_OVER + bytes(64)}
    sender = "a3" if fault == "no member" else "a2"
    assert not told(network.send(sender, malformed.get(fault, TAKE_OVER)))
