"""The file of the devices' preshared keys, and what a gateway does if that is unusable."""

from dataclasses import asdict
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from wgmap.clock import now
from wgmap.wg.keys import PresharedKey, PrivateKey
from wgmap_agent.cli.formatting import describe_gateway
from wgmap_agent.core.problems import Problems
from wgmap_agent.gateway import preshared_keys, service
from wgmap_agent.gateway.preshared_keys import PresharedKeysError

PHONE, LAPTOP, ROUTER = (PrivateKey.generate().public for _ in range(3))
SECRET = PrivateKey.generate().encode()
KEYS = {PHONE: PresharedKey.parse(SECRET)}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "gateway.psk"
    path.touch(mode=0o600)
    path.write_text(f"{PHONE}\t{SECRET}\n")
    return path


def test_none_and_the_zero_key_mean_no_key(file: Path) -> None:
    file.write_text(f"{PHONE}\t{SECRET}\n\n{LAPTOP}\t(none)\n{ROUTER} {'A' * 43}=\n")
    assert preshared_keys.load(file) == KEYS


@pytest.mark.parametrize(
    "line",
    [SECRET, f"wg0 {LAPTOP} {SECRET}", f"{LAPTOP} {SECRET}é", f"é {SECRET}", f"{PHONE} (none)"],
    ids=["one column", "three columns", "bad key", "bad device", "second key"],
)
def test_an_error_names_the_line_and_shows_no_key(file: Path, line: str) -> None:
    file.write_text(f"{PHONE}\t{SECRET}\n{line}\n")
    with pytest.raises(PresharedKeysError, match=r"gateway\.psk, line 2: .+; ") as raised:
        preshared_keys.load(file)
    assert SECRET[:8] not in str(raised.value)


@pytest.mark.parametrize("content", [b"", b"\r\n", "".encode("utf-8-sig")])
def test_an_empty_file_is_refused(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    with pytest.raises(PresharedKeysError, match="the file is empty"):
        preshared_keys.load(file)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_gives_the_same_keys(file: Path, encoding: str) -> None:
    file.write_text(f"{PHONE}\t{SECRET}\r\n", encoding)
    assert preshared_keys.load(file) == KEYS


def test_the_status_counts_the_devices_with_a_key(file: Path) -> None:
    gateway = service.GatewayService(Mock(), Problems())
    gateway._runner = MagicMock(buffer_error=None)
    gateway._settings = Mock(preshared_keys_file=file, address_pools=(), routed_pools=())
    file.write_text(f"{PHONE}\t{SECRET}\n{LAPTOP}\t(none)\n")
    gateway._reload_preshared_keys(gateway._settings)
    status = gateway.status()
    assert status is not None
    assert describe_gateway(asdict(status)).endswith("; devices with a preshared key: 1")


def test_a_file_that_others_can_read_is_refused(file: Path) -> None:
    file.chmod(0o640)
    with pytest.raises(PresharedKeysError, match="chmod 600"):
        preshared_keys.load(file)


def test_a_reload_with_a_missing_file_is_a_problem_and_changes_no_key(file: Path) -> None:
    problems = Problems()
    gateway = service.GatewayService(Mock(), problems)
    runner = gateway._runner = Mock()
    gateway._reload_preshared_keys(Mock(preshared_keys_file=file.with_name("missing")))
    assert ["missing: No such file" in each.what for each in problems.all(now())] == [True]
    runner.use_preshared_keys.assert_not_called()
    gateway._reload_preshared_keys(Mock(preshared_keys_file=file))
    runner.use_preshared_keys.assert_called_once_with(KEYS)
    assert not problems.all(now())


async def test_a_gateway_does_not_start_without_its_preshared_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove = AsyncMock()
    monkeypatch.setattr(service, "remove", remove)
    monkeypatch.setattr(service, "_load_key", Mock())
    gateway = service.GatewayService(Mock(), Problems())
    with pytest.raises(PresharedKeysError, match="No such file"):
        await gateway._serve(Mock(preshared_keys_file=tmp_path / "missing"))
    remove.assert_awaited_once()
