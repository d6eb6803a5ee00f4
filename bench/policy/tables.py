"""Tagged peers and their policies, as rows for the responder."""

from collections.abc import Iterator
from hashlib import sha256

from msgspec.structs import replace

from bench.lookups import tables
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_chaos.workloads.policies import rule
from wgmap_cluster.policy import file
from wgmap_cluster.state.rows import POLICY_CHUNK_BYTES, Peer, Policy, PolicyPiece, Row

PORTS = 100  # different ones in a policy with many rules


def tagged_rows(mappings: int) -> Iterator[Row]:
    """Yield ``tables.rows``. All peers are tagged "staff", and those with a mapping by name too."""
    for row in tables.rows(mappings, with_keys=True):
        if isinstance(row, Peer):
            tags = (row.name, "staff") if row.spec.prefixes else ("staff",)
            yield replace(row, spec=replace(row.spec, tags=tags))
        else:
            yield row


def one_rule(port: int) -> str:
    """Return a policy that lets all peers reach each other at a port."""
    return rule("all", ["staff"], ["staff"], [f"tcp/{port}"])


def many_rules(count: int, first_port: int) -> str:
    """Return a policy with a rule for each of the first peers, which lets all others reach it."""
    return "".join(
        rule(f"r{number}", ["staff"], [f"p{number}"], [f"tcp/{first_port + number % PORTS}"])
        for number in range(count)
    )


def policy_rows(text: str) -> list[Row]:
    """Return the rows with a policy's chunks, followed by the row that activates it."""
    data = file.parse(text).document.encode()
    digest = sha256(data).digest()
    chunks = (
        PolicyPiece(DEFAULT_TENANT, digest, number, data[start : start + POLICY_CHUNK_BYTES])
        for number, start in enumerate(range(0, len(data), POLICY_CHUNK_BYTES))
    )
    return [*chunks, Policy(DEFAULT_TENANT, digest, "", "bench")]
