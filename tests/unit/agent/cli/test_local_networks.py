"""``wgmap-agent join`` on a host whose own networks lie in the overlay."""

from ipaddress import ip_network
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner, Result

from support.builders.host_files import identity
from wgmap.addresses import HostPort
from wgmap.cli import join_client
from wgmap.config import to_toml
from wgmap.errors import ConflictError
from wgmap.protocol.joining import Invitation, InvitedServer, JoinAnswer, Status
from wgmap_agent import config
from wgmap_agent.cli import join, local_networks, main
from wgmap_agent.core.types import CONTROL_PREFIX
from wgmap_agent.host.desired import Underlay
from wgmap_agent.paths import IDENTITY

SERVER = InvitedServer(b"k" * 32, (HostPort("192.0.2.1", 1),), 1)
INVITATION = Invitation(bytes(16), 0, 1, int(CONTROL_PREFIX[0]) >> 64, (SERVER,))
OFFICE = "10.66.50.0/24"
BRIDGE = "10.66.60.0/24"
KEEP = f"--local-network {OFFICE} --local-network {BRIDGE}"


@pytest.fixture(autouse=True)
def office(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the host two local networks inside the overlay, and stub the servers and the agent."""
    underlay = Underlay((), {ip_network(OFFICE): "eth0", ip_network(BRIDGE): "docker0"}, 0)
    monkeypatch.setattr(local_networks, "_read_underlay", AsyncMock(return_value=underlay))
    monkeypatch.setattr(join_client, "read_invitation", lambda _: INVITATION)
    monkeypatch.setattr(
        join, "_ask_servers", lambda *_: JoinAnswer(Status.JOINED, to_toml(identity()))
    )
    monkeypatch.setattr(join, "_start_agent", lambda *_: "Started.")
    monkeypatch.setattr(join, "enable_forwarding", lambda *_, **__: "")


def run_join(directory: Path, options: str) -> Result:
    return CliRunner().invoke(main.join_cluster, [f"--state-dir={directory}", *options.split()])


@pytest.mark.parametrize("options", ["", "--force"])
def test_join_fails_if_the_overlay_hides_a_local_network_and_names_both_options(
    tmp_path: Path, options: str
) -> None:
    error = run_join(tmp_path, options).exception
    assert isinstance(error, ConflictError)
    assert f"{OFFICE} on eth0, {BRIDGE} on docker0" in str(error)
    assert f"with {KEEP} to reach them, or with --no-local-networks" in str(error)
    assert "only at its overlay address, unless that router masquerades" in str(error)
    assert not (tmp_path / IDENTITY).exists()


@pytest.mark.parametrize(
    ("options", "kept"), [(KEEP, [OFFICE, BRIDGE]), ("--no-local-networks", [])]
)
def test_join_saves_the_given_local_networks_or_an_empty_list(
    tmp_path: Path, options: str, kept: list[str]
) -> None:
    assert "Started." in run_join(tmp_path, options).output
    underlay = config.load(tmp_path / "agent.toml").underlay
    assert underlay.has_chosen
    assert [*map(str, underlay.local_networks)] == kept


def test_a_router_that_offers_its_lans_joins_without_setting_local_networks(tmp_path: Path) -> None:
    assert "Started." in run_join(tmp_path, f"--route {OFFICE} --route {BRIDGE}").output
    assert not config.load(tmp_path / "agent.toml").underlay.has_chosen


def test_join_rejects_local_network_together_with_no_local_networks(tmp_path: Path) -> None:
    assert "not both" in str(run_join(tmp_path, f"{KEEP} --no-local-networks").exception)
