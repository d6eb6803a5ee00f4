"""Policy evaluation agrees with a naive model, both in grants and in explanations."""

import json
from collections import Counter
from ipaddress import ip_network
from itertools import permutations, product
from random import Random
from unittest.mock import Mock

import pytest

from support.builders.policies import rule
from support.builders.state_machine import prefix
from support.lanes import drill
from support.properties.policy import SERVICES, ModelPeer, random_peer, random_policy
from wgmap.addresses import IPAddress
from wgmap.protocol.grants import (
    EVERYTHING,
    MAX_GRANTS,
    Grant,
    Service,
    common_grants,
    parse_grants,
)
from wgmap_cluster.policy import file
from wgmap_cluster.policy.access import Access, Flow, Verdict
from wgmap_cluster.policy.ends import PeerEnd
from wgmap_cluster.policy.explain import Explanation, explain
from wgmap_cluster.state.peer_spec import PeerSpec


def access_of(text: str) -> Access:
    return Access(file.parse(text).document.rule_set)


def service_of(protocol: str, port: int) -> Service:
    return Service.parse(f"{protocol}/{port}" if port else protocol)


def grants_of(verdict: Verdict | None, peer: ModelPeer, address: IPAddress) -> tuple[Grant, ...]:
    [record] = (each for each in peer.prefixes if address in ip_network(each))
    return parse_grants((verdict.grants(prefix(record), peer.spec) if verdict else None) or "")


def may_reply(verdict: Verdict | None, end: tuple[ModelPeer, IPAddress], service: Service) -> bool:
    return any(each.is_reply and each.service.covers(service) for each in grants_of(verdict, *end))


def is_granted(
    verdict: Verdict | None,
    source: tuple[ModelPeer, IPAddress],
    destination: tuple[ModelPeer, IPAddress],
    service: Service,
) -> bool:
    """Read the grants in the record of the source's prefix, as the destination's filter does."""
    _, address = source
    is_own = destination[1] in destination[0].own
    return any(
        grant.service.covers(service)
        and (grant.source is None or address in grant.source)
        and (is_own if grant.destination is None else not is_own)
        and (grant.destination is None or destination[1] in grant.destination)
        for grant in grants_of(verdict, *source)
        if not grant.is_reply
    )


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(30), range(30, 60), *drill(range(60, 200))], ids=str)
def test_random_policies_agree_with_a_naive_model(seeds: range) -> None:
    outcomes = Counter[bool]()
    for seed in seeds:
        rng = Random(seed)
        policy = random_policy(rng)
        access = access_of(policy.text)
        peers = [random_peer(rng, number, is_router=number < 3) for number in (1, 2, 3)]
        for first, second in permutations(peers, 2):
            parties = access.party(first.spec), access.party(second.spec)
            verdict = access.verdict(*parties)
            reverse = access.verdict(*reversed(parties))
            assert (verdict is None) == (reverse is None)
            for start, end in product(first.own + first.behind, second.own + second.behind):
                if start.version != end.version:
                    continue
                ends = (first, start), (second, end)
                for named in SERVICES:
                    expected = policy.allows(*ends, named)
                    outcomes[expected] += 1
                    assert is_granted(verdict, *ends, service_of(*named)) == expected, seed
                    assert not expected or may_reply(reverse, ends[1], service_of(*named)), seed
                named = rng.choice(SERVICES)
                one, other = (PeerEnd("x", peer.spec, prefix(str(at))) for peer, at in ends)
                allowed_by = explain(access, one, other, service_of(*named)).allowed_by
                assert bool(allowed_by) == policy.allows(*ends, named), seed
    assert min(outcomes[True], outcomes[False]) > outcomes.total() / 20


def why(text: str, source: str, destination: str, service: str) -> Explanation:
    tags = {"web1": source, "db1": destination}
    first, second = (PeerEnd(name, PeerSpec(tags=tuple(tags[name].split()))) for name in tags)
    return explain(access_of(text), first, second, Service.parse(service))


def test_an_explanation_lists_the_mismatches_of_the_nearest_rules() -> None:
    text = (
        rule("far", "noc", "router", "icmp")
        + rule("database", "web env=prod", "db", "tcp/5432")
        + rule("customers", "*", "*", "tcp/22", same=["customer"])
    )
    assert why(text, "web env=prod", "db", "tcp/5432") == Explanation(["database"], [])
    nearest = why(text, "web customer=1", "db customer=2", "tcp/5432").nearest
    assert [near.rule for near in nearest] == ["database", "customers", "far"]
    assert nearest[0].lacks == ["web1 lacks the tag env=prod"]
    assert nearest[1].lacks == [
        "web1 and db1 do not have the same tag customer=...",
        "tcp/5432 is not among its ports (tcp/22)",
    ]


def test_grants_beyond_the_limit_are_denied_and_explained() -> None:
    text = "".join(rule(f"r{n}", "web", "db", f"tcp/{n}") for n in range(1, MAX_GRANTS + 2))
    assert why(text, "web", "db", f"tcp/{MAX_GRANTS}").allowed_by
    allowed_by, nearest, _ = why(text, "web", "db", f"tcp/{MAX_GRANTS + 1}")
    assert allowed_by == []
    assert "use ranges" in nearest[0].lacks[0]


def test_an_explanation_does_not_expand_a_rule_beyond_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    networks = json.dumps([f"* 10.1.{number}.0/24" for number in range(16)])
    ports = json.dumps([f"tcp/{number}" for number in range(1, 129)])
    text = "".join(rule(f"r{n}", "*", "*", f"udp/{n}") for n in range(1, MAX_GRANTS + 1))
    text += f"[rules.wide]\nfrom = {networks}\nto = {networks}\nports = {ports}\n"
    access = access_of(text)
    router = PeerSpec((prefix("10.1.0.0/16"),))
    ends = PeerEnd("a", router, prefix("10.1.1.1/32")), PeerEnd("b", router, prefix("10.1.2.1/32"))
    made = Mock(wraps=Flow)
    monkeypatch.setattr("wgmap_cluster.policy.access.Flow", made)
    assert explain(access, *ends, Service.parse("tcp/1")).nearest[0].rule == "wide"
    assert MAX_GRANTS <= made.call_count <= 4 * MAX_GRANTS


def test_a_grant_that_an_agent_cannot_parse_allows_nothing() -> None:
    grants = parse_grants("tcp/22 tcp/80,time=day quic/1 udp/53,to=10.0.0.1/8")
    assert list(map(str, grants)) == ["tcp/22"]


def test_the_intersection_of_two_grant_lists_allows_only_services_in_both() -> None:
    assert common_grants("tcp/22 udp/53", "tcp/22 tcp/80") == "tcp/22"
    assert common_grants(EVERYTHING, "icmp") == common_grants("icmp", EVERYTHING) == "icmp"
