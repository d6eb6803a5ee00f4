"""The supervisor's child processes, its state directory and its command line."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import eventually
from wgmap.config import load, parse
from wgmap.daemon import systemd
from wgmap.errors import ConfigError, ConflictError, WgmapError
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.setup import control_tunnel, mesh_tunnel
from wgmap_cluster.main import main
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.runtime.state_dir import MESH_KEY, locked, make_keys
from wgmap_cluster.setup import founding
from wgmap_cluster.supervisor.supervisor import (
    RELOAD_RESULT_FILE,
    RELOAD_TIMEOUT_S,
    Supervisor,
    check_reload,
    reload,
)

# ---------------------------------------------------------------------------------- parts


def test_the_state_directory_lock_is_exclusive_and_released_afterwards(tmp_path: Path) -> None:
    state = tmp_path / "new" / "state"
    with locked(state):
        assert state.stat().st_mode & 0o777 == 0o700
        with pytest.raises(ConflictError, match=f"in use by process {os.getpid()}"), locked(state):
            pass
    with locked(state):
        pass


def test_child_processes_do_not_inherit_the_state_directory_lock(tmp_path: Path) -> None:
    with locked(tmp_path):
        lasting = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    with locked(tmp_path):
        assert lasting.poll() is None
    lasting.communicate(b"\n")


def test_an_unusable_state_directory_is_a_configuration_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="file"), locked(tmp_path / "file" / "state"):
        pass


def test_systemd_is_notified_and_its_absence_is_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        monkeypatch.setenv("NOTIFY_SOCKET", path)
        systemd.notify("READY=1", "STATUS=x")
        assert manager.recv(100) == b"READY=1\nSTATUS=x"
    systemd.notify("STOPPING=1")
    monkeypatch.delenv("NOTIFY_SOCKET")
    systemd.notify("READY=1")


# ----------------------------------------------------------------------------------- tunnels


def config(state: Path, text: str = "") -> ServerConfig:
    head = f'[server]\nname = "ms1"\nstate_dir = "{state}"\n'
    return parse(head + text, ServerConfig, "server.toml")


def founded(state: Path) -> ServerConfig:
    return founding.init(written(state, 'endpoints = ["192.0.2.1"]\n'), None, (), ())


def test_a_server_has_a_mesh_and_a_control_tunnel_at_its_addresses(tmp_path: Path) -> None:
    found = founded(tmp_path)
    mesh = mesh_tunnel(found)
    control = control_tunnel(found)
    assert mesh
    assert control
    assert (mesh.interface, str(mesh.address)) == ("wgm-mesh", "fd77:676d:6d65::1")
    assert mesh.key.public == make_keys(tmp_path).mesh
    assert (mesh.mtu, control.mtu) == (1280, 1420)
    assert (mesh.port, control.interface, control.port) == (51821, "wgm-ctl", 51822)
    assert str(control.address) == "fd77:676d:6170::1"


def test_an_unprotected_listener_needs_no_key(tmp_path: Path) -> None:
    text = '[control]\ninsecure_listen = "127.0.0.1:4342"\n'
    assert control_tunnel(config(tmp_path / "none", text)) is None


def test_the_lisp_port_cannot_be_relayed(tmp_path: Path) -> None:
    assert config(tmp_path, "[control]\nrelay_ports = [51820, 4500]").control.relay
    with pytest.raises(ConfigError, match="relay_ports must not include 4342"):
        config(tmp_path, "[control]\nrelay_ports = [51820, 4342]")


def test_a_state_directory_that_contradicts_the_configuration_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"belongs to no cluster.*wgmap-server init"):
        control_tunnel(config(tmp_path))
    found = founded(tmp_path)
    with pytest.raises(ConfigError, match=r"control\.prefix cannot be changed"):
        control_tunnel(config(tmp_path, '[control]\nprefix = "fd99::/64"'))
    renamed = found.server.model_copy(update={"name": "ms9"})
    with pytest.raises(ConfigError, match="cannot be renamed"):
        control_tunnel(found.model_copy(update={"server": renamed}))
    (tmp_path / MESH_KEY).unlink()
    with pytest.raises(ConfigError, match=r"mesh\.key: no key"):
        mesh_tunnel(found)
    make_keys(tmp_path)
    with pytest.raises(ConfigError, match=r"mesh\.key is not the key of ms1"):
        mesh_tunnel(found)
    (tmp_path / "membership.json").write_text("{")
    with pytest.raises(ConfigError, match=r"membership\.json is damaged"):
        mesh_tunnel(found)


# --------------------------------------------------------------------------------- reload

FREE = '[control]\ninsecure_listen = "127.0.0.1:4342"\n'
ADMIN = '[admin]\nlisten = "[::1]:1"\ncertificate = "{0}"\nkey = "{0}"\n'


def written(state: Path, text: str) -> Path:
    path = state / "server.toml"
    path.write_text(f'[server]\nname = "ms1"\nstate_dir = "{state}"\n{text}')
    return path


def test_a_reload_refuses_another_number_of_responders(tmp_path: Path) -> None:
    running = load(written(tmp_path, FREE), ServerConfig)
    with pytest.raises(ConfigError, match=r"server\.responders: changed; restart"):
        check_reload(written(tmp_path, f"responders = 2\n{FREE}"), running)


def test_a_reload_is_refused_for_a_missing_certificate_or_a_wrong_mesh_key(tmp_path: Path) -> None:
    found = founded(tmp_path)
    path = written(tmp_path, ADMIN.format(tmp_path / "none"))
    with pytest.raises(ConfigError, match=r"admin\.certificate"):
        check_reload(path, found)
    (tmp_path / MESH_KEY).write_text(PrivateKey.generate().encode())
    with pytest.raises(ConfigError, match=r"mesh\.key is not the key"):
        check_reload(written(tmp_path, ""), found)


def test_a_reload_sends_no_signal_to_the_stale_pid_of_a_killed_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stale PID may belong to another process by now; here it is the test's own."""
    (tmp_path / "pids.json").write_text(json.dumps({"supervisor": os.getpid()}))
    (tmp_path / "lock").write_text(f"{os.getpid()}\n")
    monkeypatch.setattr("wgmap_cluster.supervisor.supervisor.RELOAD_TIMEOUT_S", 0.0)
    signals: list[int] = []
    before = signal.signal(signal.SIGHUP, lambda number, _: signals.append(number))
    try:
        with pytest.raises(WgmapError, match="no server runs"):
            reload(written(tmp_path, FREE))
    finally:
        signal.signal(signal.SIGHUP, before)
    assert not signals


async def test_a_reload_request_during_a_reload_waits_for_the_next_reload(tmp_path: Path) -> None:
    """The file may have changed since the first reload began."""
    path = written(tmp_path, FREE)
    outcome = tmp_path / RELOAD_RESULT_FILE
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        supervisor = Supervisor(path, load(path, ServerConfig), [udp], "none")
        responder = supervisor._responders[0].ready
        admin = supervisor._admin.ready
        responder.set()
        admin.set()
        serving = asyncio.create_task(supervisor._reload_on_signal())
        await asyncio.sleep(0)
        written(tmp_path, f"{FREE}# first change")
        os.kill(os.getpid(), signal.SIGHUP)
        for is_first in (True, False):
            await eventually(lambda: not responder.is_set())
            assert not outcome.exists()
            if is_first:
                written(tmp_path, f"{FREE}# second change")
                os.kill(os.getpid(), signal.SIGHUP)
            responder.set()
            await eventually(lambda: not admin.is_set())
            admin.set()
        await eventually(outcome.exists)
        serving.cancel()
        asyncio.get_running_loop().remove_signal_handler(signal.SIGHUP)


async def test_each_restarted_responder_extends_the_deadline_of_a_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = written(tmp_path, f"responders = 2\n{FREE}")
    supervisor = Supervisor(path, load(path, ServerConfig), [], "none")
    first, second = (responder.ready for responder in supervisor._responders)
    first.set()
    second.set()
    monkeypatch.setattr(state_dir, "now", lambda: 0.0)
    commands_deadline = state_dir.LoadingDeadline(tmp_path, RELOAD_TIMEOUT_S)
    restarting = asyncio.create_task(supervisor._restart_children())
    await eventually(lambda: not first.is_set())
    first.set()
    await eventually(lambda: not second.is_set())
    restarting.cancel()
    monkeypatch.setattr(state_dir, "now", lambda: RELOAD_TIMEOUT_S + 1)
    assert not commands_deadline.has_passed()


# -------------------------------------------------------------------------------- program


def test_a_wrong_configuration_gives_a_one_line_error_and_exit_code_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "server.toml"
    assert main(["run", "--config", str(path)]) == 2
    path.write_text('[server]\nname = "ms1"\nstate_dir = "/x"\nnmae = 1\n')
    assert main(["run", "--config", str(path)]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 2
    assert "No such file" in lines[0]
    assert "nmae: unknown key" in lines[1]
    path.write_text(f'[server]\nname = "ms1"\nstate_dir = "{tmp_path}"\n')
    assert main(["run", "--config", str(path)]) == 2
    assert "wgmap-server init" in capsys.readouterr().err


def test_check_state_reports_an_empty_or_missing_state_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check-state", str(tmp_path)]) == 0
    assert "empty" in capsys.readouterr().out
    assert main(["check-state", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["empty"] is True
    assert main(["check-state", str(tmp_path / "none")]) == 1
    assert "no such directory" in capsys.readouterr().err


def test_a_usage_error_exits_with_2() -> None:
    assert main(["run"]) == 2
