"""``enable-shared-gateway`` and ``doctor`` on a machine of a shared gateway, without servers."""

import errno
import io
import json
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import MagicMock, Mock, patch

import msgspec
import pytest

from wgmap.cli.checks import Finding
from wgmap.config import read
from wgmap.net.errors import NetworkError
from wgmap.net.link_routes import LinkRoute
from wgmap.wg.keys import PrivateKey
from wgmap_agent.cli import doctor, main, shared_gateway
from wgmap_agent.host import reach
from wgmap_agent.shared_gateway.placement import worker_of
from wgmap_agent.shared_gateway.supervisor import capacity, status
from wgmap_agent.shared_gateway.supervisor.status import MachineStatus, TenantRow

KEY = PrivateKey.generate()
LIST_KEYS = "wgmap.net.nftables.nftsets.list_keys"


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the supervisor's configuration path, on a machine whose firewall forwards nothing."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("wgmap.net.nftables.closed_chains.find", lambda *_: "ip filter FORWARD")
    monkeypatch.setattr(LIST_KEYS, lambda *_: [])
    default_route = LinkRoute(ip_network("0.0.0.0/0"), 2, is_connected=False, has_carrier=True)
    monkeypatch.setattr(reach, "routes_to_internet", lambda: [default_route])
    monkeypatch.setattr(capacity, "_MEMINFO", tmp_path / "meminfo")
    (tmp_path / "meminfo").write_text("MemTotal:       15625000 kB\nMemFree: 1 kB\n")
    monkeypatch.setattr(shared_gateway, "Api", MagicMock())
    monkeypatch.setattr(shared_gateway, "_check_machine", Mock())
    path = tmp_path / "tenants.toml"
    path.write_text(f'launcher = "processes"\ndirectory = "{tmp_path}"\n')
    return path


def enable(config: Path, *options: str) -> int:
    with patch("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{KEY.encode()}\n".encode()))):
        return main.main(["enable-shared-gateway", f"--config={config}", *options])


def set_up(config: Path) -> None:
    options = "--gateway=edge", "--seat=1", "--server=https://ms1", "--token-file=/dev/null"
    assert enable(config, *options) == 0


def test_first_enable_shared_gateway_names_missing_options_and_warns_of_blocked_traffic(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert enable(config) != 0
    assert "--token-file" in capsys.readouterr().err
    set_up(config)
    printed = capsys.readouterr().err
    assert "ufw route allow in on wgmap-t+" in printed
    assert "--client-network" in printed


def test_a_later_enable_shared_gateway_changes_only_the_given_setting(config: Path) -> None:
    set_up(config)
    before = read(config)
    assert enable(config, "--client-network=100.64.0.0/10") == 0
    assert read(config) == before | {"client_networks": ["100.64.0.0/10"]}


def test_doctor_does_not_tell_a_shared_gateway_machine_to_join(config: Path) -> None:
    set_up(config)
    findings = doctor.check(config.with_name("agent.toml"))
    assert [each.check for each in findings if each.verdict != "ok"] == ["firewall", "supervisor"]


def test_doctor_warns_of_dropped_answers_until_their_network_is_a_client_network(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finding() -> Finding:
        findings = doctor.check(config.with_name("agent.toml"))
        return next(each for each in findings if each.check == "clients")

    set_up(config)
    monkeypatch.setattr(LIST_KEYS, lambda *_: [bytes([100, 64, 0, 7])])
    _, verdict, detail, advice = finding()
    assert verdict == "warn"
    assert "answers to 100.64.0.7 were dropped" in detail
    assert "client_networks" in str(advice)
    assert enable(config, "--client-network=100.64.0.0/10") == 0
    assert finding().verdict == "ok"


def test_doctor_warns_that_exits_forward_nothing_with_only_an_ipv6_default_route(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_up(config)
    default_route = LinkRoute(ip_network("::/0"), 2, is_connected=False, has_carrier=True)
    monkeypatch.setattr(reach, "routes_to_internet", lambda: [default_route])
    findings = doctor.check(config.with_name("agent.toml"))
    assert "exit" in [each.check for each in findings if each.verdict != "ok"]


def test_enable_shared_gateway_without_options_does_not_rewrite_the_files(config: Path) -> None:
    set_up(config)
    text = f"# a comment\n{config.read_text()}"
    config.write_text(text)
    config.with_suffix(".token").write_text("no newline")
    assert enable(config) == 0
    assert (config.read_text(), config.with_suffix(".token").read_text()) == (text, "no newline")


def test_disabling_writes_a_marker_file_and_enabling_removes_it(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_agent.shared_gateway.supervisor.supervisor.remove_all", Mock())
    set_up(config)
    assert main.main(["disable-shared-gateway", f"--config={config}"]) == 0
    assert config.with_name("tenants.disabled").exists()
    assert enable(config) == 0
    assert not config.with_name("tenants.disabled").exists()


def test_doctor_says_what_a_full_pair_needs_and_warns_before_a_limit_is_reached(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert capacity._read(capacity.MEMORY) == 16_000
    limits = {"kernel.pid_max": 32_768, capacity.MEMORY: 16_000}
    monkeypatch.setattr(capacity, "_read", lambda name: limits.get(name, 1 << 30))
    monkeypatch.setattr(capacity, "_KERNEL_WIREGUARD", config)

    def finding(tenants: int, size: int = 100) -> Finding:
        workers = (worker_of(slot, size, is_alone=False) for slot in range(tenants))
        rows = [TenantRow("", slot, "", (), each.name) for slot, each in enumerate(workers)]
        monkeypatch.setattr(status, "read", lambda _: MachineStatus("edge", 1, True, [], rows))
        findings = doctor.check(config.with_name("agent.toml"))
        return next(each for each in findings if each.check == "capacity")

    set_up(config)
    assert finding(100).verdict == "ok"
    assert "GB of memory (it has 16.0), kernel.pid_max = " in finding(100).detail
    assert finding(2000).verdict == "warn"
    assert "pid_max" not in finding(2000).detail
    limits = {"user.max_net_namespaces": 50}
    assert "user.max_net_namespaces = 102 (it is 50)" in finding(100).detail
    assert "suffice for 5000" in finding(100, size=25).detail
    limits = {capacity.MEMORY: 40_000}
    assert "5000 tenants would need 41.0 GB" in finding(5000, size=25).detail
    limits = {}
    assert "suffice for 5000" in finding(5000).detail
    limits = {"kernel.threads-max": 15_000}
    assert finding(100).verdict == "ok"
    monkeypatch.setattr("wgmap.wg.napi.count_threads", lambda _: 100 * 100)
    assert finding(100).verdict == "warn"
    assert "kernel.threads-max = 15629 (it is 15000)" in finding(100).detail


def test_an_inotify_limit_that_cannot_be_raised_is_a_shortage_and_no_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a container, /proc/sys is read-only."""
    name = "fs.inotify.max_user_instances"
    refuse = Mock(side_effect=NetworkError(name, errno.EROFS))
    monkeypatch.setattr(capacity, "_read", lambda each: 64 if each == name else 1 << 30)
    monkeypatch.setattr("wgmap.net.sysctl.write", refuse)
    capacity.raise_inotify_limit(1608)
    refuse.assert_called_once_with("fs", "inotify", "max_user_instances", value=1608)
    assert [each.name for each in capacity.find_shortages(100, 1, 100)] == [name]


def test_tenants_shows_5000_failing_tenants_with_their_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [TenantRow(f"t{slot}", slot, "no memory") for slot in range(4999)]
    rows.append(TenantRow("last", 4999, "no memory", (), "4900-4999"))
    machine = MachineStatus("edge", 1, True, [], rows)
    (tmp_path / status.FILE).write_bytes(msgspec.json.encode(machine))
    monkeypatch.setattr(status, "lock", lambda *_: None)
    assert main.main(["tenants", "--check", f"--dir={tmp_path}"]) == 1
    *_, former, last = capsys.readouterr().out.splitlines()
    assert former.split() == ["t4998", "4998", "-", "no", "memory"]
    assert last.split()[:3] == ["last", "4999", "4900-4999"]
    assert main.main(["--json", "tenants", f"--dir={tmp_path}"]) == 0
    first = json.loads(capsys.readouterr().out)["tenants"][0]
    assert first == {"name": "t0", "slot": 0, "problem": "no memory", "notes": [], "worker": None}
