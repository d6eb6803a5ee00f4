"""Compares the rules of two policies, and the grants of peer pairs before and after a change."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Literal, TypeAlias

from typing_extensions import TypedDict

from wgmap.errors import TooFastError
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.admin import metering
from wgmap_cluster.admin.fleet import PEERS_PER_BATCH
from wgmap_cluster.admin.policy_jobs import Compare, Compared, LossView, Subject
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.policy.ends import PeerEnd
from wgmap_cluster.policy.groups import judged_spec, judged_tags, represented_group
from wgmap_cluster.policy.rules import RuleSet
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import PairsQuery, PairsReply

MAX_LISTED = 1000  # pairs that lose access; further ones are only counted
MAX_LISTED_GRANTS = 20_000  # of those pairs together; one pair can have thousands
MAX_WARNED = 10  # names in one warning
PAIRS_PER_BATCH = 64  # Other requests are served between batches.
MAX_DEVICE_PAIRS = 5000  # in one comparison; further devices are counted as not examined
ITEMS_PER_JOB = 40_000  # peers, prefixes and tags of the pairs that one child compares


RuleChanges: TypeAlias = dict[Literal["added", "changed", "removed"], list[str]]  # rules' names
NewTags: TypeAlias = dict[str, tuple[str, ...]]  # by peers' names


class DeviceCounts(TypedDict):
    """The devices in a comparison. Each is compared with every peer, in contact or not."""

    total: int  # whose rights the change could affect
    examined: int
    losing: int  # They lose a connection, from or to them.


def compare_rules(old: RuleSet, new: RuleSet) -> RuleChanges:
    """Return the names of the rules that differ, in the order of their files."""
    before = {rule.name: rule for rule in old.rules}
    after = {rule.name: rule for rule in new.rules}
    return {
        "added": [name for name in after if name not in before],
        "changed": [name for name, rule in after.items() if before.get(name, rule) != rule],
        "removed": [name for name in before if name not in after],
    }


def warnings(rule_set: RuleSet, peers: Iterable[Peer], *, is_first: bool) -> list[str]:
    """Return warnings about a policy's likely mistakes, such as tags that no peer has.

    For a tenant's first policy, warn that open TCP connections may be reset.
    """
    unused = set(rule_set.tags)
    unused_keys = set(rule_set.same_keys)
    plain_clients = []
    for peer in peers:
        unused.difference_update(peer.spec.tags)
        if unused_keys:  # A tag without a value is never compared.
            unused_keys -= {tag.partition("=")[0] for tag in peer.spec.tags if "=" in tag}
        if (peer.control_address and not peer.control_key) or peer.spec.lisp_key:
            plain_clients.append(peer.name)
    findings = {
        "no peer has the tags": sorted(unused),
        "a rule allows nothing while no peer has a tag for its `same`:": [
            f"{key}=..." for key in sorted(unused_keys)
        ],
        "nothing enforces ports at the plain LISP routers": plain_clients,
    }
    texts = [f"{text} {_abridged(names)}" for text, names in findings.items() if names]
    if is_first:
        texts.append(
            "a first policy may reset open TCP connections that it allows, if their client is"
            " behind a router or has a fixed port, as with NFS"
        )
    return texts if rule_set.rules else ["there is no rule, so every connection is denied", *texts]


def _abridged(names: list[str]) -> str:
    more = f" and {len(names) - MAX_WARNED} more" if len(names) > MAX_WARNED else ""
    return ", ".join(names[:MAX_WARNED]) + more


def retagged(state: State, peer: Peer, tags: tuple[str, ...]) -> NewTags:
    """Return the effective ACL tags of a peer, or of a group's members, after a change of tags."""
    if peer.spec.as_group is None:
        group = represented_group(state, peer)
        return {peer.name: judged_tags(tags, group.spec.tags if group and group.is_active else ())}
    if not peer.is_active:
        return {peer.name: tags}
    members = (state.peers[number] for number in state.groups.members(peer.number))
    return {peer.name: tags} | {each.name: judged_tags(each.spec.tags, tags) for each in members}


class Losses:
    """Collects the peer pairs in contact that lose access through a new policy or new tags.

    Servers know which pairs have looked each other up within the TTL, but not the ports in use.
    They know no contacts of devices, so a device is compared with all hosts and devices.

    Attributes:
        listed: The first MAX_LISTED losses.
        count: The number of all losses.
        unreachable_servers: The servers whose pairs are missing.
        devices: How many devices were examined, and lose access.
    """

    def __init__(
        self,
        state: State,
        tenant: TenantId,
        old: bytes | None,
        new: bytes,
        run: Callable[[Compare], Awaitable[Compared]],
        new_tags: NewTags | None = None,
    ) -> None:
        """Prepare to compare two encoded policies; ``old`` is None if there is none so far.

        With ``new_tags``, only the pairs with a peer whose tags change are compared.
        """
        self._state = state
        self._tenant = tenant
        self._old = old
        self._new = new
        self._run = run
        self._new_tags = new_tags or {}
        self._batch: list[tuple[Subject, Subject]] = []
        self._batch_items = 0
        self._comparing = asyncio.Lock()
        self._seen: set[tuple[PeerNumber, PeerNumber]] = set()
        self.listed: list[LossView] = []
        self.count = 0
        self.unreachable_servers: list[str] = []
        self.devices = DeviceCounts(total=0, examined=0, losing=0)
        self._losing: set[str] = set()  # the names of peers

    async def collect(self, responders: Responders, payer: TenantId | None) -> None:
        """Fetch all servers' pairs of peers in contact, and record those that would lose access."""
        servers = sorted(self._state.servers)
        await metering.gather(
            *(self._compare_pairs(self._pairs(responders, payer, server)) for server in servers)
        )
        await self._compare_pairs(self._device_pairs())
        await self._compare_batch()
        losing = filter(None, (self._state.peer(name, self._tenant) for name in self._losing))
        self.devices["losing"] = sum(peer.spec.is_device for peer in losing)
        self.listed.sort(key=lambda loss: (loss["source"], loss["destination"]))
        self.unreachable_servers.sort()

    async def _compare_pairs(self, pairs: AsyncIterator[tuple[PeerNumber, PeerNumber]]) -> None:
        async for numbers in pairs:
            pair = min(numbers), max(numbers)
            first, second = map(self._member, pair)
            if pair in self._seen or first is None or second is None:
                continue
            if self._new_tags and self._new_tags.keys().isdisjoint((first.name, second.name)):
                continue
            self._seen.add(pair)
            subjects = self._subject(first), self._subject(second)
            self._batch.append(subjects)
            self._batch_items += sum(1 + len(each.prefixes) + len(each.tags) for each in subjects)
            if self._batch_items >= ITEMS_PER_JOB:
                await self._compare_batch()
            if len(self._seen) % PAIRS_PER_BATCH == 0:
                await asyncio.sleep(0)

    async def _device_pairs(self) -> AsyncIterator[tuple[PeerNumber, PeerNumber]]:
        """Yield the pairs of each device that fit MAX_DEVICE_PAIRS, online devices first."""
        state = self._state
        everyone = list(state.tenant_index.keys(self._tenant, "device", "host"))
        changed = [
            peer.number for name in self._new_tags if (peer := state.peer(name, self._tenant))
        ]
        devices: list[Peer] = []
        for count, number in enumerate(list(state.tenant_index.keys(self._tenant, "device")), 1):
            devices += filter(None, [self._member(number)])
            if count % PEERS_PER_BATCH == 0:
                await asyncio.sleep(0)
        devices.sort(
            key=lambda peer: (peer.number not in changed, not state.is_online(peer.number))
        )
        self.devices["total"] = len(devices)
        left = MAX_DEVICE_PAIRS
        for device in devices:
            partners = changed if changed and device.number not in changed else everyone
            left -= len(partners)
            if left < 0:
                return
            self.devices["examined"] += 1
            for number in partners:
                if number != device.number:
                    yield device.number, number

    def _member(self, number: PeerNumber) -> Peer | None:
        peer = self._state.peers.get(number)
        return peer if peer and peer.is_active and peer.tenant == self._tenant else None

    async def _pairs(
        self, responders: Responders, payer: TenantId | None, server: str
    ) -> AsyncIterator[tuple[PeerNumber, PeerNumber]]:
        after: tuple[int, int] | None = (0, 0)
        while after is not None:
            query = PairsQuery(0, self._tenant, after)
            try:
                replies = await responders.ask(payer, [server], query, PairsReply)
            except TooFastError:  # The query quota must not block the removal of access.
                replies = {}
            page = replies.get(server)
            if page is None:
                self.unreachable_servers.append(server)
                return
            for pair in page.pairs:
                yield pair
            after = page.after

    def _subject(self, peer: Peer) -> Subject:
        return Subject.of(PeerEnd(peer.name, judged_spec(self._state, peer)))

    async def _compare_batch(self) -> None:
        async with self._comparing:
            grants = sum(len(loss["loses"]) + len(loss["keeps"]) for loss in self.listed)
            capacity = MAX_LISTED - len(self.listed), MAX_LISTED_GRANTS - grants
            job = Compare(self._old, self._new, self._batch, *capacity, self._new_tags)
            self._batch = []
            self._batch_items = 0
            if job.pairs:
                listed, count, names = await self._run(job)
                self._losing |= names
                self.listed += listed
                self.count += count
