"""An attacker with root on a map server, but without the signing key.

The attacker's hosts join with the server's own invitations. They check no certificate, so only a
victim's agent can stop a packet. The functions raise WgmapError.
"""

import base64
import secrets
from typing import Any

from wgmap.cli.api_client import Client
from wgmap_chaos.lab.inventory import AgentEntry, BareHost
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until_true
from wgmap_chaos.workloads.flow import Flow, FlowRecord

PACKETS = 50
UNSIGNED_PREFIX = "10.66.0.66/32"


def impersonate(lab: Lab, victim: AgentEntry, host: BareHost) -> None:
    """Give a peer's name and addresses to the attacker's host, which is registered on return."""
    _enrol(lab, host, {"name": victim.name, "replace": True})


def add_unsigned(lab: Lab, host: BareHost) -> None:
    """Enrol a host that trusts the servers: the control case, in which impersonation must work."""
    _enrol(lab, host, {"name": host.name, "prefixes": [UNSIGNED_PREFIX]})


async def send_until_rejected(lab: Lab, victim: AgentEntry, flow: Flow) -> FlowRecord:
    """Run a flow until the victim has rejected the forged mapping, and for PACKETS more.

    A packet that arrives ends the wait too, so that the caller can report the interception.
    """
    record = flow.record

    def has_judged() -> bool:
        counters = (lab.agent_status(victim) or {}).get("counters", {})
        return bool(record.echoed or counters.get("record_rejected_unsigned"))

    async with flow:
        await until_true(has_judged, f"{victim.name} judges the attacker's record")
        end = len(record.sent) + PACKETS
        await until_true(lambda: len(record.sent) >= end, "further packets are sent")
    return record


def _enrol(lab: Lab, host: BareHost, request: dict[str, Any]) -> None:
    # The API asks for a certificate only to catch mistakes, and cannot verify it.
    forged = base64.b64encode(secrets.token_bytes(128)).decode()
    client = Client(lab.file.servers[0].admin_socket)
    created = client.change("POST", "/v1/invitations", {**request, "certificate": forged})
    lab.join(host, created["invitation"])
