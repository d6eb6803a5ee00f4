"""A signed tenant from the inventory: one server, and two hosts, of which one has a group.

These tests have machines of their own, so this file also runs alone.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout.commands import run
from rollout.fleet import Fleet, eid
from rollout.site import Site

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
WGMAP = Path(sys.executable).with_name("wgmap")
SERVICE = "10.66.9.1"


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Fleet]:
    with Site() as site, pytest.MonkeyPatch.context() as patch:
        fleet = Fleet(site, packages, ["ms1"], ["a1", "a2"])
        fleet.play("servers")
        patch.setenv("WGMAP_SERVER", f"https://{site.machines['ms1'].address}:8443")
        patch.setenv("WGMAP_CA", str(site.directory / ".wgmap/api.crt"))
        patch.setenv("WGMAP_TOKEN", fleet.on("ms1", "wgmap token create ansible --role operate"))
        sign(fleet, "trust", "init")
        fleet.variables = {
            "agent_trust_dir": str(site.directory / "trust"),
            "agent_trust_command": str(WGMAP),
            "agent_group": "{{ 'service' if inventory_hostname == 'a2' else '' }}",
            "agent_group_prefixes": [f"{SERVICE}/32"],
        }
        yield fleet


def sign(fleet: Fleet, *arguments: str) -> str:
    """Run ``wgmap`` on the control host, with the signing directory."""
    variable = f"WGMAP_TRUST={fleet.site.directory / 'trust'}"
    return run("ip", "netns", "exec", fleet.site.bridge, "env", variable, WGMAP, *arguments)


def test_hosts_join_with_certificates_and_no_machine_gets_the_signing_key(fleet: Fleet) -> None:
    output = fleet.play("agents").output
    signed = {name for name, peer in fleet.peers().items() if peer["signed"]}
    assert signed == {"a1", "a2", "service"}
    fleet.until(lambda: fleet.on("a1", f"ping -nc1 -W2 {eid('a2')}"), "a1 reaches a2")
    fleet.until(lambda: fleet.on("a1", f"ping -nc1 -W2 {SERVICE}"), "a1 reaches the group")
    key = (fleet.site.directory / "trust/key").read_text().strip()
    assert key not in output
    assert fleet.on("a1", "cat /var/lib/wgmap-agent/trust.key") not in output
    for name in fleet.site.machines:
        search = f"grep -rlF {key} /etc/wgmap /var/lib/wgmap* /root /tmp"
        assert fleet.on(name, search, check=False) == ""


def test_a_second_run_changes_nothing(fleet: Fleet) -> None:
    assert not any(fleet.play("agents").changed.values())


def test_a_revocation_is_recorded_in_the_signers_ledger(fleet: Fleet) -> None:
    fleet.play("revoke", "-e", "peer=a1 tenant=default")
    assert fleet.peers()["a1"]["revoked"]
    renewal = json.loads(sign(fleet, "--json", "trust", "renew"))
    assert not renewal["forgotten"]  # Without the mark, only this renewal would forget a1.
