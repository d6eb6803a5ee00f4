"""A fake that has a private cluster key and answers agents' searches for map servers.

It stands for the cluster, or for a removed server.
"""

from collections.abc import Sequence
from hashlib import sha256

from wgmap.protocol import search
from wgmap.protocol.cluster_key import ClusterKey, KeyLink
from wgmap.protocol.joining import InvitedServer


class Signer:
    """Answers with its own chain of cluster keys, and signs its server list with the last key."""

    def __init__(self, number: int, secret: bytes, servers: Sequence[InvitedServer]) -> None:
        self.servers = servers
        self.secret = secret
        self.chain = [KeyLink(ClusterKey.of(number, secret), b"")]

    @property
    def key(self) -> ClusterKey:
        """The newest cluster key of the chain."""
        return self.chain[-1].key

    def rotate(self, count: int, label: bytes = b"") -> None:
        """Append keys to the chain. Two signers with different labels make different keys."""
        for _ in range(count):
            secret = sha256(label + self.secret).digest()
            self.chain.append(KeyLink.make(self.secret, ClusterKey.of(self.key.number + 1, secret)))
            self.secret = secret

    def answer(self, data: bytes) -> bytes | None:
        """Return the answer to a query, or None if its key is not in the chain."""
        query = search.read_query(data, {link.key.number: link.key for link in self.chain}.get)
        if query is None:
            return None
        if query.key == self.key:
            return search.answer_with_servers(query, self.secret, self.servers)
        later = (link for link in self.chain if link.key.number > query.key.number)
        return search.answer_with_links(query, later)
