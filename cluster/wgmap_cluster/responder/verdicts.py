"""The verdicts of the instances' policies about pairs of peers (``wgmap_cluster.policy``)."""

from wgmap_cluster.policy.access import DEFAULT_CACHE_SIZE, UNRESTRICTED, Access, Party, Verdict
from wgmap_cluster.policy.rules import Document
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.policies import content
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Peer

MAIN_CACHE_SIZE = 1 << 16  # for instance 0; each of thousands of tenants gets the default


class Verdicts:
    """Evaluates the policies in the tables. Each is decoded when it is first needed."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        # By instance: its policy, and the peers that were judged under it, by number.
        self._instances: dict[int, tuple[Access, dict[int, Party]]] = {}

    def invalidate_instance(self, instance: int) -> None:
        """Forget an instance's policy, after it has changed."""
        self._instances.pop(instance, None)

    def invalidate_peer(self, instance: int, peer: int) -> None:
        """Forget a peer of an instance, after its row has changed."""
        if instance in self._instances:
            _, parties = self._instances[instance]
            parties.pop(peer, None)

    def about(self, subject: Peer, agent: Peer) -> Verdict | None:
        """Return the verdict about a peer for an agent, or None if the two may not meet."""
        instance = agent.instance
        if instance != subject.instance:
            return None
        if instance not in self._tables.policies or subject.number == agent.number:
            return UNRESTRICTED
        access, parties = self._instances.get(instance) or self._load(instance)
        if subject.number not in parties:
            parties[subject.number] = access.party(subject.spec)
        if agent.number not in parties:
            parties[agent.number] = access.party(agent.spec)
        return access.verdict(parties[subject.number], parties[agent.number])

    def about_prefix(self, owner: int, prefix: bytes, agent: Peer) -> Verdict | None:
        """Return the verdict about the owner of a prefix, or None if that prefix is hidden."""
        subject = self._tables.peers[owner]
        verdict = self.about(subject, agent)
        if verdict is None or verdict.is_unrestricted:
            return verdict
        if is_host(prefix) and prefix in subject.spec.prefixes:
            return verdict
        return None if verdict.grants(prefix, subject.spec) is None else verdict

    def _load(self, instance: int) -> tuple[Access, dict[int, Party]]:
        data = content(self._tables, instance, self._tables.policies[instance].digest)
        cache_size = DEFAULT_CACHE_SIZE if instance else MAIN_CACHE_SIZE
        self._instances[instance] = Access(Document.decode(data).rule_set, cache_size), {}
        return self._instances[instance]
