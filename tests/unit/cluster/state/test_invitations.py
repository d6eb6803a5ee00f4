"""Invitations: which hosts may join, and which name and addresses they get."""

from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    commit,
    enrol,
    key,
    load_snapshot,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.state import audit, invitations, pools, searches
from wgmap_cluster.state.commands import (
    Command,
    CreateToken,
    DeletePeer,
    Done,
    Expire,
    Invite,
    Join,
    Note,
    Reason,
    Refused,
    Revoke,
    RevokeToken,
    SetTenant,
    Withdraw,
)
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Author, Peer, Role, Token


def invite(name: str = "{host}", number: int = 1, **fields: object) -> Invite:
    """Return an invitation with a tunnel of its own."""
    made = Invite(
        f"i{number}",
        name,
        DEFAULT_TENANT,
        PeerSpec(),
        (key(1000 + number),),
        3600.0,
        1,
        False,
        ORIGIN,
    )
    return replace(made, **fields)


def join(number: int, host: str = "web", invitation: int = 1) -> Join:
    return Join(f"i{invitation}", key(number), host, ORIGIN)


def texts(peer: Peer) -> list[str]:
    return [*map(text, peer.spec.prefixes)]


@pytest.fixture
def driver() -> Driver:
    return Driver()


def peer(driver: Driver, name: str) -> Peer:
    found = driver.machine.state.peer(name)
    assert found is not None
    return found


def refusal(driver: Driver, command: Join | Invite) -> str:
    result = driver.apply(command)
    assert isinstance(result, Refused)
    return str(result)


def test_a_joining_host_keeps_its_name_and_gets_the_same_host_number_in_ipv4_and_ipv6(
    driver: Driver,
) -> None:
    driver.done(enrol("a1", 90, "10.66.1.1/32", "fd66::1/128"))
    driver.done(invite())
    assert driver.done(join(1)).count == 1
    assert texts(peer(driver, "web")) == ["10.66.0.2/32", "fd66::2/128"]
    assert driver.machine.state.addresses[address_of(key(1))] == peer(driver, "web").number


def test_a_single_use_invitation_refuses_a_second_host_and_names_the_first(driver: Driver) -> None:
    driver.done(invite())
    driver.done(join(1))
    assert refusal(driver, join(2)) == "the invitation has been used: web joined with it"
    assert driver.done(join(1, "other")).count == 0, "asked again: the answer was lost"


def test_a_replacement_ends_the_other_invitations_for_its_peer(driver: Driver) -> None:
    driver.done(enrol("db", 90, "10.66.1.1/32"))
    for number in (1, 2):
        driver.done(invite("db", number, replaces=True))
    driver.done(join(1, invitation=2))
    assert driver.refused(join(2, invitation=1)) is Reason.WITHDRAWN
    assert driver.done(join(1, invitation=2)).count == 0, "asked again: the answer was lost"


def test_an_invitation_expires_while_the_replicated_clock_stands_still(driver: Driver) -> None:
    driver.done(invite(valid_s=30.0, uses=3, wall_s=1000))
    driver.done(replace(join(1), wall_s=1029))
    assert refusal(driver, replace(join(2), wall_s=1030)) == "the invitation has expired"
    driver.done(Expire(1.0, wall_s=1030))
    driver.done(Expire(2.0, wall_s=900))
    assert refusal(driver, replace(join(2), wall_s=900)) == "the invitation has expired"


def test_a_wall_clock_that_is_behind_prolongs_no_invitation(driver: Driver) -> None:
    driver.done(invite(valid_s=30.0, wall_s=1000))
    driver.done(Expire(30.0, wall_s=1))
    assert refusal(driver, replace(join(1), wall_s=1)) == "the invitation has expired"


def test_an_expired_or_withdrawn_invitation_refuses_joins_and_is_deleted_later(
    driver: Driver,
) -> None:
    driver.done(invite(valid_s=60.0))
    driver.done(invite(number=2, uses=2))
    driver.done(Expire(59.0))
    driver.done(join(1))
    driver.done(join(2, invitation=2))
    driver.done(Withdraw("i2", ORIGIN))
    assert driver.done(Withdraw("i2", ORIGIN)).count == 0
    assert refusal(driver, join(3, invitation=2)) == "the invitation was withdrawn"
    driver.done(invite(number=3, valid_s=1.0))
    driver.done(Expire(60.0))
    assert refusal(driver, join(3, invitation=3)) == "the invitation has expired"
    assert len(driver.machine.state.peer_counts) == 1, "who joined stays"
    driver.done(Expire(60.0 + invitations.KEPT_S))
    assert not driver.machine.state.invitations
    assert not driver.machine.state.invited


def test_a_taken_or_reserved_host_name_gets_the_host_number_as_a_suffix(driver: Driver) -> None:
    driver.done(invite(uses=9))
    for number, host in enumerate(("web", "web", "wpad", "ms1"), 1):
        driver.done(join(number, host))
    driver.done(Revoke("web", ORIGIN))
    driver.done(join(5, "web"))
    assert {*driver.machine.state.names[DEFAULT_TENANT]} == {
        "web",
        "web-2",
        "wpad-3",
        "ms1-4",
        "web-5",
    }
    assert peer(driver, "web").revoked, "an inventory may still have settings for this name"
    driver.done(invite("node{n}", 2))
    driver.done(join(6, invitation=2))
    assert peer(driver, "node6").control_key == key(6)


def test_a_host_cannot_choose_a_name_for_which_another_is_invited(driver: Driver) -> None:
    driver.done(invite())
    driver.done(invite("db", 2))
    driver.done(join(1, "db"))
    driver.done(join(2, invitation=2))
    assert peer(driver, "db").control_key == key(2)


def test_an_operators_invitation_may_set_a_reserved_name_and_any_free_address(
    driver: Driver,
) -> None:
    driver.done(invite("wpad", spec=PeerSpec((prefix("10.66.200.1/32"),))))
    driver.done(join(1))
    assert texts(peer(driver, "wpad")) == ["10.66.200.1/32"]
    taken = invite("b", 2, spec=PeerSpec((prefix("10.66.200.1/32"),)))
    assert driver.refused(taken) is Reason.PREFIX_TAKEN
    assert driver.refused(invite("b", 2, uses=2)) is Reason.INVALID


def test_an_invitation_is_refused_if_its_limit_would_let_no_host_join(driver: Driver) -> None:
    assert "a host gets 2 addresses" in refusal(driver, invite(spec=PeerSpec(limit=1)))
    driver.done(invite(spec=PeerSpec(limit=2)))
    driver.done(join(1))
    driver.done(invite("b", 2, spec=PeerSpec((prefix("10.66.200.1/32"),), limit=1)))
    driver.done(join(2, invitation=2))


def test_a_replacement_host_takes_over_the_name_and_addresses_of_the_old_host(
    driver: Driver,
) -> None:
    driver.done(enrol("db", 1, "10.66.9.9/32"))
    driver.registered(register(1, 7, "10.66.9.9/32"))
    assert refusal(driver, invite("db")) == (
        "the name is taken: db; a new machine takes over its name and addresses with --replace"
    )
    driver.done(invite("db", replaces=True))
    driver.done(join(2))
    assert peer(driver, "db").control_key == key(2)
    assert texts(peer(driver, "db")) == ["10.66.9.9/32"]
    assert not driver.machine.state.mappings, "those of the old machine"
    assert driver.refused(invite("nobody", 2, replaces=True)) is Reason.UNKNOWN_PEER


def test_a_replacement_invitation_applies_to_the_same_peer_after_a_rename(driver: Driver) -> None:
    driver.done(enrol("db", 1, "10.66.9.9/32"))
    driver.done(invite("db", replaces=True))
    driver.done(set_peer(driver.machine, "db", new_name="old"))
    driver.done(enrol("db", 2, "10.66.9.10/32"))
    driver.done(join(3))
    assert (peer(driver, "old").control_key, peer(driver, "db").control_key) == (key(3), key(2))


def test_an_invitations_tunnel_key_cannot_become_a_peers_control_key(driver: Driver) -> None:
    """The invitation's holder has the private key, and two rows would share one tunnel."""
    driver.done(invite())
    assert refusal(driver, join(1001)) == "the control key is taken: by an invitation"
    assert driver.refused(enrol("a1", 1001, "10.66.1.1/32")) is Reason.KEY_TAKEN


def test_a_refused_join_does_not_name_another_tenants_peer(driver: Driver) -> None:
    driver.done(set_tenant(7))
    driver.done(invite(tenant=7))
    driver.done(enrol("secret", 1, "10.66.1.1/32"))
    assert refusal(driver, join(1)) == "the control key is taken"


def test_the_search_for_an_address_skips_wide_prefixes(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, "STEPS_PER_SLICE", 3)
    driver.done(enrol("gateway", 90, "10.66.0.0/17", "fd66::8000/120"))
    driver.done(invite())
    assert searches.advance(searches.complete(driver.machine.state, join(1))) is not None
    driver.done(join(1))
    assert texts(peer(driver, "web")) == ["10.66.129.0/32", "fd66::8100/128"]


def test_a_revoked_host_does_not_come_back_by_an_invitation(driver: Driver) -> None:
    driver.done(invite(uses=2))
    driver.done(join(1))
    driver.done(Revoke("web", ORIGIN))
    assert refusal(driver, join(1)) == "the peer is revoked: web"


def test_a_freed_address_is_reused_only_after_the_rest_of_the_pool(driver: Driver) -> None:
    driver.done(SetTenant(DEFAULT_TENANT, ORIGIN, pool=(prefix("10.66.8.0/29"),)))
    driver.done(enrol("wide", 90, "10.66.8.4/31"))  # has .4 and .5
    driver.done(invite("n{n}", uses=99))
    for number in (1, 2, 3, 4):
        driver.done(join(number))
    assert [*driver.machine.state.names[DEFAULT_TENANT]][1:] == ["n1", "n2", "n3", "n6"]
    assert "no address of tenant default is free; add a range" in refusal(driver, join(5))
    driver.done(Revoke("n2", ORIGIN))
    driver.done(join(5))
    assert texts(peer(driver, "n2")) == ["10.66.8.2/32"]


def test_the_ranges_of_a_pool_are_used_in_their_order(driver: Driver) -> None:
    ranges = tuple(map(prefix, ("10.66.9.0/30", "fd66::/125", "10.66.8.0/30")))
    driver.done(set_tenant(0, pool=ranges))
    driver.done(invite("n{n}", uses=99))
    for number in (1, 2, 3, 4):
        driver.done(join(number))
    assert [texts(row) for row in driver.machine.state.peers.values()] == [
        ["10.66.9.1/32", "fd66::1/128"],
        ["10.66.9.2/32", "fd66::2/128"],
        ["10.66.8.1/32", "fd66::3/128"],
        ["10.66.8.2/32", "fd66::4/128"],
    ]
    assert driver.refused(join(5)) is Reason.LIMIT
    driver.done(set_tenant(0, pool=(*ranges, prefix("10.66.7.0/24"))))
    driver.done(join(5))
    assert texts(peer(driver, "n5")) == ["10.66.7.1/32", "fd66::5/128"]
    pool = pools.pool_of(driver.machine.state, DEFAULT_TENANT)
    assert pool.capacity == 6, "the smaller family limits it"
    assert pool.count_used(peer(driver, "n5").spec.prefixes) == 1


def test_without_a_pool_addresses_come_from_the_overlays_first_prefix(driver: Driver) -> None:
    driver.done(set_tenant(0, "172.16.1.0/24", "10.1.0.0/16"))
    driver.done(invite("n{n}"))
    driver.done(join(1))
    assert texts(peer(driver, "n1")) == ["172.16.1.1/32"]


def test_if_a_peer_covers_one_pool_range_allocation_starts_at_the_next_ranges_beginning(
    driver: Driver,
) -> None:
    driver.done(set_tenant(0, pool=(prefix("10.66.8.0/29"), prefix("10.66.9.0/29"))))
    driver.done(enrol("router", 90, "10.66.8.0/24"))
    driver.done(invite())
    driver.done(join(1))
    assert texts(peer(driver, "web")) == ["10.66.9.1/32"]


@pytest.mark.parametrize("greedy", [0, 7])
def test_a_tenants_invitation_quota_leaves_capacity_for_other_tenants(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, greedy: int
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 8)
    driver.done(set_tenant(7))
    driver.done(set_tenant(8))
    for number in (1, 2):
        driver.done(invite(number=number, tenant=greedy))
    assert driver.refused(invite(number=3, tenant=greedy)) is Reason.INVITATIONS
    driver.done(Withdraw("i1", ORIGIN))
    driver.done(invite(number=3, tenant=greedy))
    driver.done(invite(number=4, tenant=8))


def test_a_used_invitation_is_evicted_when_a_new_invitation_needs_its_capacity(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 3)
    for number in (1, 2, 3):
        driver.done(invite(number=number))
    assert driver.refused(invite(number=4)) is Reason.INVITATIONS
    driver.done(join(1, invitation=2))
    driver.done(invite(number=4))
    assert [*driver.machine.state.invitations] == ["i1", "i3", "i4"]


def test_a_tenants_new_invitations_evict_no_invitation_of_another_tenant(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 8)
    driver.done(set_tenant(7))
    driver.done(invite())
    driver.done(join(1))
    for number in range(2, 20):
        driver.done(invite(number=number, tenant=7, valid_s=1e6))
        driver.done(join(number, invitation=number))
    assert driver.done(join(1)).count == 0, "the host can still ask for its answer"


def test_the_invitations_of_a_revoked_token_free_their_quota(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 1)
    token = Token("stolen", key(1), Role.OPERATE)
    driver.done(CreateToken(token, ORIGIN))
    driver.done(invite(origin=replace(ORIGIN, token=token.id)))
    driver.done(RevokeToken(token.name, ORIGIN))
    driver.done(Expire(1.0))
    driver.done(invite(number=2))
    assert [*driver.machine.state.invitations] == ["i2"]


def test_one_name_has_a_limited_number_of_invitations(driver: Driver) -> None:
    for number in range(invitations.MAX_FOR_ONE_PEER):
        driver.done(invite("web", number))
    assert driver.refused(invite("WEB", 99)) is Reason.INVITATIONS
    driver.done(invite("db", 99))


def test_an_ended_invitation_answers_only_the_hosts_that_joined_with_it(driver: Driver) -> None:
    driver.done(enrol("secret", 9, "10.66.9.9/32"))
    driver.done(invite(uses=2))
    driver.done(invite(number=2, valid_s=1.0))
    driver.done(join(1))
    driver.done(join(2))
    driver.done(Expire(1.0))
    assert driver.done(join(1)).count == 0
    assert driver.refused(join(9)) is Reason.USED
    assert driver.refused(join(9, invitation=2)) is Reason.EXPIRED


NUMBERS = st.integers(1, 6)
LINES = st.integers(1, 4)


class AnyOrder(RuleBasedStateMachine):
    """Commands in arbitrary order; a second server sometimes starts from a snapshot."""

    def __init__(self) -> None:
        super().__init__()
        self.driver = Driver()
        self.other = Machine()
        commit(self.other, 1, self.driver.log[0])
        self.driver.done(SetTenant(DEFAULT_TENANT, ORIGIN, pool=(prefix("10.66.8.0/29"),)))
        commit(self.other, 2, self.driver.log[1])

    def both(self, command: Command) -> Done | Refused:
        result = self.driver.apply(command)
        assert commit(self.other, len(self.driver.log), self.driver.log[-1]) == result
        return result

    @rule(number=LINES, uses=st.integers(1, 3), valid_s=st.sampled_from((5.0, 1e6)))
    def invites(self, number: int, uses: int, valid_s: float) -> None:
        self.both(invite(number=number, uses=uses, valid_s=valid_s))

    @rule(number=NUMBERS, line=LINES, host=st.sampled_from(("a", "b")))
    def joins(self, number: int, line: int, host: str) -> None:
        self.both(join(number, host, line))

    @rule(number=LINES)
    def withdraws(self, number: int) -> None:
        self.both(Withdraw(f"i{number}", ORIGIN))

    @rule(name=st.sampled_from(("a", "b")))
    def revokes(self, name: str) -> None:
        self.both(Revoke(name, ORIGIN))

    @rule(name=st.sampled_from(("a", "b")))
    def deletes(self, name: str) -> None:
        self.both(DeletePeer(name, DEFAULT_TENANT, ORIGIN))

    @rule(later_s=st.sampled_from((5.0, invitations.KEPT_S)))
    def waits(self, later_s: float) -> None:
        self.both(Expire(self.driver.machine.state.cluster.clock + later_s))

    @rule()
    def restarts(self) -> None:
        load_snapshot(self.other, self.driver.machine.snapshot())

    @invariant()
    def holds(self) -> None:
        state = self.driver.machine.state
        there = (peer for peer in state.peers.values() if not peer.revoked)
        owned = Counter(each for peer in there for each in peer.spec.prefixes)
        assert set(owned.values()) <= {1}
        assert all(not row.uses or row.joined <= row.uses for row in state.invitations.values())
        assert {*state.invited.values()} == {*state.invitations}
        assert digest(self.other.copies()) == digest(self.driver.machine.copies())


TestAnyOrder = AnyOrder.TestCase
TestAnyOrder.settings = settings(max_examples=25, stateful_step_count=25, deadline=None)


def test_ephemeral_joins_are_refused_before_they_exhaust_the_tenants_audit_quota(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "TENANT_ROWS", 20)
    origin = replace(ORIGIN, author=Author.TENANT)
    driver.done(set_tenant(1))
    driver.done(invite(tenant=1, uses=100, spec=PeerSpec(ephemeral=True)))
    joins = [replace(join(number, f"h{number}"), origin=origin) for number in range(1, 30)]
    joined = [each.host for each in joins if isinstance(driver.apply(each), Done)]
    for name in joined:
        driver.done(DeletePeer(name, TenantId(1), origin))
    driver.done(Note("note", "", "", origin, TenantId(1)))
    assert len(joined) == 9
    assert "audit trail" in refusal(driver, joins[-1])


def test_a_tenant_blocked_by_other_tenants_invitations_is_told_to_ask_the_operator(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 4)
    driver.done(set_tenant(1))
    driver.done(invite())
    assert "ask the cluster's operator" in refusal(driver, invite(number=2, tenant=1))
