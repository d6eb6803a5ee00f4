"""The files and the assignment of the host web1, signed or not."""

from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

from msgspec.structs import replace

from support.builders.proofs import trust_of
from support.builders.state_machine import prefix
from support.core_control import SERVERS
from wgmap.addresses import IPNetwork
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerId
from wgmap.protocol.assignments import Assignment, ReportAnswer
from wgmap.protocol.trust import Trust
from wgmap_agent.assignment.assignments import Assignments, Outcome
from wgmap_agent.config import Files
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.types import CONTROL_PREFIX, Group

ADDRESS = "10.66.0.2/32"
OVERLAY = "10.66.0.0/16", "fd66::/64"


def packed(*prefixes: str) -> tuple[PackedPrefix, ...]:
    return tuple(map(prefix, prefixes))


def own_trust(name: str = "web1", **fields: Any) -> Trust:
    return trust_of(name, ADDRESS, **{"overlay": packed(*OVERLAY), **fields})


def identity(**changes: Any) -> dict[str, Any]:
    """Return a server's answer to the join, with these changes in ``[agent]``."""
    agent = {"name": "web1", "tenant": "default", "instance_id": 0, "prefixes": [ADDRESS]}
    server = {
        "name": SERVERS[0].name,
        "control_key": str(SERVERS[0].control_key),
        "endpoint": str(SERVERS[0].endpoints[0]),
        "control_address": str(SERVERS[0].control_address),
    }
    return {
        "agent": {**agent, "overlay": [*OVERLAY], **changes},
        "control": {"prefix": str(CONTROL_PREFIX)},
        "server": [server],
    }


class AssignedHost:
    """A host that accepts any network and pool in its assignment, with a stub for its core."""

    def __init__(self, trust: Trust | None, **stored: Any) -> None:
        own = {"agent": {"managed_routes": True}, "gateway": {"key_file": "/gateway.key"}}
        self.files = Files(Path("agent.toml"), own, identity(signed=bool(trust), **stored))
        self.problems = Problems()
        self.assignments = Assignments(self.files, self.problems, trust)
        self.core = MagicMock()
        self.group: Group | None = None

    def assign(self, *local: IPNetwork, **changes: Any) -> Outcome:
        """Send the true assignment with these changes, while the host has these local networks."""
        truth = Assignment(
            "web1", DEFAULT_TENANT, PeerId(1), False, packed(ADDRESS), packed(*OVERLAY), ""
        )
        answer = ReportAnswer(0, b"", 1, replace(truth, **changes), is_recorded=False)
        outcome = self.assignments.on_answer(0.0, answer, self.core, local, may_be_exit=False)
        assert outcome is not None
        [self.group] = self.core.set_role.call_args.args
        return outcome
