"""Builders for policies: their text, their rows, and the commands that apply them."""

import json
from collections.abc import Sequence
from hashlib import sha256

from support.builders.state_machine import ORIGIN
from wgmap.identifiers import TenantId
from wgmap_cluster.policy import file
from wgmap_cluster.state.commands import Command, PutPolicyPiece, SetPolicy
from wgmap_cluster.state.rows import POLICY_CHUNK_BYTES, Policy, PolicyPiece, Row


def rule(name: str, source: str, destination: str, *ports: str, same: Sequence[str] = ()) -> str:
    """Return the text of a rule with one selector on each side."""
    lists = {"from": [source], "to": [destination], "ports": ports, "same": same}
    lines = (f"{key} = {json.dumps(items)}\n" for key, items in lists.items() if items)
    return f"[rules.{name}]\n{''.join(lines)}"


def chunks(text: str, tenant: int = 0) -> list[PolicyPiece]:
    data = file.parse(text).document.encode()
    digest = sha256(data).digest()
    return [
        PolicyPiece(TenantId(tenant), digest, number, data[start : start + POLICY_CHUNK_BYTES])
        for number, start in enumerate(range(0, len(data), POLICY_CHUNK_BYTES))
    ]


def policy_rows(text: str, tenant: int = 0) -> list[Row]:
    """Return the rows of a policy that is in force."""
    rows = chunks(text, tenant)
    return [*rows, Policy(TenantId(tenant), rows[0].digest, ORIGIN.wall, ORIGIN.operator)]


def policy_commands(text: str, tenant: int = 0) -> list[Command]:
    """Return the commands that upload a policy; the last one puts it in force."""
    rows = chunks(text, tenant)
    uploads = [PutPolicyPiece(row, ORIGIN) for row in rows]
    return [*uploads, SetPolicy(TenantId(tenant), rows[0].digest, "", ORIGIN)]
