"""Which of several responders answer an operator's query about pairs or devices."""

from support.builders.tables import enrolled
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.replica.queries import merge_replies, shards_for
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import (
    DeviceUsage,
    DeviceUsageQuery,
    DeviceUsageReply,
    PairsQuery,
)
from wgmap_cluster.stream.shards import Shard, all_shards

SHARDS = all_shards(3)


def test_the_pairs_of_a_tenant_come_from_its_responder() -> None:
    assert shards_for(PairsQuery(0, TenantId(8)), State(), SHARDS) == [Shard(2, 3)]


def test_the_usage_of_devices_is_merged_from_their_tenants_responders() -> None:
    state = State()
    peers = enrolled("a1", tenant=TenantId(4)), enrolled("a2", tenant=TenantId(5))
    for peer in peers:
        state.put(peer)
    query = DeviceUsageQuery(0, tuple(peer.number for peer in peers))
    assert shards_for(query, state, SHARDS) == SHARDS[1:]
    usage = {peer.number: DeviceUsage(PeerNumber(9), peer.tenant, 0, 0.0) for peer in peers}
    replies = [DeviceUsageReply(0, {number: each}) for number, each in usage.items()]
    assert merge_replies(query, replies) == DeviceUsageReply(0, usage)
