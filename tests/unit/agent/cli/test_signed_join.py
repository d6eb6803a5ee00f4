"""Joining with a signed invitation, and the saved credentials that keep a host signed."""

import asyncio
import json
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from support.builders.proofs import OTHER_SIGNER, SERIAL
from support.builders.signed_host import ADDRESS, OVERLAY, identity, own_trust, packed
from wgmap.addresses import HostPort
from wgmap.cli import join_client
from wgmap.cli.exit import finish
from wgmap.config import to_toml
from wgmap.daemon.metrics.families import render
from wgmap.errors import ConfigError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerId
from wgmap.protocol import assignments, joining
from wgmap.protocol.joining import Invitation, InvitationError, InvitedServer, JoinAnswer, Status
from wgmap.protocol.trust import Credentials
from wgmap_agent import config
from wgmap_agent.cli import config_file, formatting, join
from wgmap_agent.core.types import CONTROL_PREFIX
from wgmap_agent.daemon import process
from wgmap_agent.daemon.control_socket import ControlSocket
from wgmap_agent.daemon.service import Service
from wgmap_agent.host import metrics
from wgmap_agent.host.store import TRUST
from wgmap_agent.paths import IDENTITY

SERVER = InvitedServer(b"k" * 32, (HostPort("192.0.2.1", 1),), 1)
UNSIGNED = Invitation(bytes(16), 0, 1, int(CONTROL_PREFIX[0]) >> 64, (SERVER,))
SIGNED = UNSIGNED.signed(own_trust().credentials)
RENEWED = own_trust(serial=SERIAL + 1).credentials


class Host:
    """A state directory, with stubs for the servers and for the start of the agent."""

    def __init__(self, directory: Path) -> None:
        self.path = config_file.make_config(directory)
        self.trust_file = directory / TRUST
        self.servers = AsyncMock(return_value=JoinAnswer(Status.JOINED, to_toml(identity())))

    def join(self, invitation: Invitation, *, new: bool = False, force: bool = False) -> str:
        parsed = joining.read(invitation.write())
        return " ".join(join.join(parsed, self.path, new=new, force=force, progress=MagicMock()))

    def join_once(self, invitation: Invitation) -> None:
        file = self.path.with_name("invitation")
        file.write_text(invitation.write())
        join.join_once(self.path, file)

    def credentials(self) -> Credentials | None:
        """Return the saved credentials that the agent would load at its start."""
        service = Service(self.path)
        service.store.close()
        return service.trust.credentials if service.trust else None


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path)
    monkeypatch.setattr(join_client, "ask", host.servers)
    monkeypatch.setattr(join, "local_networks", MagicMock())
    monkeypatch.setattr(join, "_start_agent", lambda *_: "Started.")
    monkeypatch.setattr(join, "_is_registered", lambda _: True)
    monkeypatch.setattr(process, "down", AsyncMock())
    return host


def test_an_invitations_version_prefix_must_match_whether_it_is_signed() -> None:
    assert SIGNED.write().startswith("wgmap2")
    for word in ("wgmap1" + SIGNED.write()[6:], "wgmap2" + UNSIGNED.write()[6:]):
        with pytest.raises(InvitationError):
            joining.read(word)


@pytest.mark.parametrize("mode", ["join", "join_once"])
def test_a_signed_join_rejects_an_overlay_smaller_than_the_certified_one(
    host: Host, mode: str
) -> None:
    enrol = getattr(host, mode)
    lie = JoinAnswer(Status.JOINED, to_toml(identity(overlay=[ADDRESS])))
    host.servers.side_effect = [lie, lie, host.servers.return_value]
    with pytest.raises(ConfigError, match="the overlay lacks"):
        enrol(SIGNED)
    enrol(UNSIGNED)
    assert [*map(str, config.load(host.path).agent.overlay)] == [ADDRESS]
    with pytest.raises(ConfigError, match="has joined unsigned"):
        enrol(SIGNED)
    host.path.with_name(IDENTITY).unlink()
    enrol(SIGNED)
    assert host.credentials() == SIGNED.credentials
    assert host.trust_file.stat().st_mode & 0o777 == 0o600


def test_an_invitation_whose_control_prefix_overlaps_the_overlay_is_rejected(host: Host) -> None:
    with pytest.raises(ConfigError, match="overlaps the overlay"):
        host.join(replace(SIGNED, prefix=0xFD66 << 48))
    host.servers.assert_not_called()


@pytest.mark.parametrize("mode", ["join", "join_once"])
def test_a_signed_host_rejects_a_control_prefix_that_it_has_not_configured(
    host: Host, mode: str
) -> None:
    """The prefix is routed to the servers, and could be that of the host's resolver."""
    enrol = getattr(host, mode)
    lan = "fd00::/64"
    invitation = replace(SIGNED, prefix=0xFD00 << 48)
    lie = identity() | {"control": {"prefix": lan}}
    host.servers.return_value = JoinAnswer(Status.JOINED, to_toml(lie))
    for questions, each in enumerate((invitation, SIGNED)):
        with pytest.raises(ConfigError, match=r"set control\.prefix"):
            enrol(each)
        assert host.servers.call_count == questions
    config_file.set_option(host.path, "prefix", lan, section="control")
    enrol(invitation)
    assert str(config.load(host.path).control.prefix) == lan


@pytest.mark.parametrize(
    "answer",
    [JoinAnswer(Status.REFUSED, "\x1bcno\r"), JoinAnswer(Status.JOINED, '"\\u001bcno\\n" = 1')],
    ids=["refusal", "key in the identity"],
)
def test_terminal_control_characters_in_a_join_answer_are_escaped(
    host: Host, answer: JoinAnswer, capsys: pytest.CaptureFixture[str]
) -> None:
    def join() -> int:
        host.join(SIGNED)
        return 0

    if answer.status is Status.JOINED:
        answer = JoinAnswer(answer.status, f"{answer.text}\n{host.servers.return_value.text}")
    host.servers.return_value = answer
    assert finish("wgmap-agent", join)
    error = capsys.readouterr().err
    assert r"\x1bcno" in error
    assert error.removesuffix("\n").isprintable()


@pytest.mark.parametrize(
    "content", [None, b"", b"\xff", RENEWED.write()[:-8].encode()], ids=range(4)
)
def test_a_signed_host_refuses_to_run_without_its_credentials(
    host: Host, content: bytes | None
) -> None:
    host.join(SIGNED)
    config_file.set_option(host.path, "signed", False)
    host.trust_file.unlink()
    if content is not None:
        host.trust_file.write_bytes(content)
    with pytest.raises(ConfigError, match="A signed host does not run without it"):
        host.credentials()
    with pytest.raises(ConfigError, match="the invitation is not"):
        host.join(UNSIGNED)
    host.join(SIGNED, new=True)
    assert host.credentials() == SIGNED.credentials


def test_a_repeated_join_accepts_only_a_newer_certificate_for_the_same_host(host: Host) -> None:
    host.join(SIGNED)
    assert "Started" in host.join(UNSIGNED.signed(RENEWED))
    assert "already" in host.join(SIGNED)
    assert "already" in host.join(UNSIGNED.signed(own_trust("db", serial=99).credentials))
    host.servers.side_effect = UnavailableError("expired")
    assert "already" in host.join(UNSIGNED.signed(own_trust(serial=99).credentials))
    assert host.credentials() == RENEWED


def test_changing_the_signer_needs_join_new_and_dropping_it_also_needs_force(host: Host) -> None:
    host.join(SIGNED)
    foreign = UNSIGNED.signed(own_trust(signer=OTHER_SIGNER).credentials)
    with pytest.raises(ConfigError, match="another signer"):
        host.join(foreign)
    host.join(foreign, new=True)
    with pytest.raises(ConfigError, match="the invitation is not"):
        host.join(UNSIGNED, new=True)
    assert host.credentials() == foreign.credentials
    host.join(UNSIGNED, new=True, force=True)
    assert host.credentials() is None


def test_an_interrupted_signed_join_cannot_be_completed_with_an_unsigned_invitation(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash_after_credentials(_: Path) -> None:
        if host.trust_file.exists():
            raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr("wgmap.files.sync_directory", crash_after_credentials)
        with pytest.raises(InterruptedError):
            host.join_once(SIGNED)
    with pytest.raises(ConfigError, match="the invitation is not"):
        host.join_once(UNSIGNED)
    host.join_once(SIGNED)
    assert host.credentials() == SIGNED.credentials


async def test_a_new_certificate_is_saved_and_shown(host: Host) -> None:
    await asyncio.to_thread(host.join, SIGNED)
    service = Service(host.path)
    assigned = assignments.Assignment(
        "web1", DEFAULT_TENANT, PeerId(1), False, packed(ADDRESS), packed(*OVERLAY), ""
    )
    assigned = replace(assigned, certificate=RENEWED.certificate)
    with closing(service.store):
        service.loop = MagicMock()
        service._on_answer(assignments.ReportAnswer(0, b"", 1, assigned, is_recorded=False))
        service.loop = None
    assert host.credentials() == RENEWED
    status = json.loads(json.dumps(ControlSocket(service)._status(), default=str))
    assert "accepts only signed peers" in formatting.format_status(status)
    assert f"serial {SERIAL + 1}" in formatting.format_full_status(status)
    assert b"wgmap_agent_signed 1.0" in render(metrics.page(service.status()))
