"""``wgmap group`` and ``wgmap device``, and what other commands say about groups and devices."""

import asyncio
import base64
import json
import os
import re
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from support import qr_codes
from support.builders import groups, state_machine
from support.builders.admin_cluster import WGMAP, Cluster, serving, wgmap
from support.builders.formats import as_upgraded
from support.builders.state_machine import revision
from support.processes.terminal import terminal
from wgmap.cli.api_client import Client
from wgmap.errors import ConfigError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.net import unix_streams
from wgmap.protocol.devices import DEVICE_PORT
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.admin import device_config, metrics
from wgmap_cluster.admin.api import devices as api_devices
from wgmap_cluster.peer_config import agent_config, device_file
from wgmap_cluster.state.commands import Expire, SetPresence
from wgmap_cluster.state.rows import Presence


def key(number: int) -> str:
    return str(PublicKey(state_machine.key(number)))


POOLS = "--prefix 10.66.128.0/24 --prefix fd66::1:0:0/96"
ADD_GROUP = f"group add access --address 192.0.2.100 {POOLS} --gateway-key {key(900)}"
FILE = f"""\
[Interface]
Address = 10.66.128.2/32, fd66::1:0:2/128
DNS = 10.66.128.1, wgmap
MTU = 1280

[Peer]
PublicKey = {key(900)}
Endpoint = 192.0.2.100:{DEVICE_PORT}
AllowedIPs = 10.66.0.0/16, fd66::/64
PersistentKeepalive = 25
"""
PRIVATE_KEY = re.compile(r"PrivateKey = (\S+)\n")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Return a healthy cluster with the gateway's group "access", and a registered host gw1."""
    async with serving(tmp_path / "admin.sock", servers=1) as cluster:
        await run(cluster, ADD_GROUP)
        await cluster.apply(state_machine.enrol("gw1", 1, "10.66.1.1/32"))
        await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))
        yield cluster


async def run(cluster: Cluster, command: str) -> str:
    ended = await wgmap(cluster, *command.split())
    assert ended.code == 0, ended.err
    return ended.out


async def json_of(cluster: Cluster, command: str) -> Any:
    return json.loads(await run(cluster, f"{command} --json"))


async def refusal(cluster: Cluster, command: str) -> str:
    before = dict(cluster.machine.state.peers)
    ended = await wgmap(cluster, *command.split())
    assert (ended.code in (1, 2), ended.out) == (True, "")
    assert cluster.machine.state.peers == before
    return ended.err


async def hold(cluster: Cluster) -> None:
    await run(cluster, "peer set gw1 --group access")
    await cluster.apply(groups.hold(cluster.machine.state, "gw1"))


def private_key(file: str) -> PrivateKey:
    (text,) = PRIVATE_KEY.findall(file)
    return PrivateKey.parse(text)


# Groups.


async def test_a_group_is_changed_shown_and_deleted(cluster: Cluster) -> None:
    assert not (await json_of(cluster, ADD_GROUP))["changed"]
    await hold(cluster)
    await run(cluster, "device add box --prefix 10.66.128.16/28")
    await run(cluster, "group set access --port 443 --exit --tag gw")
    assert await json_of(cluster, "group list") == [
        {
            "name": "access",
            "tenant": "default",
            "state": "active",
            "prefixes": ["10.66.128.0/24", "10.66.128.1/32", "fd66::1:0:0/96", "fd66::1:0:1/128"],
            "address": "192.0.2.100",
            "gateway_key": key(900),
            "port": 443,
            "exit": True,
            "tags": ["gw"],
            "description": "",
            "signed": False,
            "certificate": None,
            "members": ["gw1"],
            "holder": "gw1",
            "devices": 1,
            "pools": ["10.66.128.0/24", "fd66::1:0:0/96"],
            "sites": [],
            "routes": [],
            "pool_size": 254,
            "pool_free": 254 - 1 - 1 - 16,
            "revision": revision(2),
        }
    ]
    assert re.search(r"free addresses: +236 of 254", await run(cluster, "group show access"))
    assert "access" in await run(cluster, "group list")
    assert "has a device" in await refusal(cluster, "group delete access")
    assert "has devices" in await refusal(cluster, "group set access --no-gateway-key")
    await run(cluster, "peer delete box")
    assert (await json_of(cluster, "group show access"))["pool_free"] == 253
    unset = "--no-gateway-key --no-address --no-exit --no-tags"
    view = await json_of(cluster, f"group set access --name lan {unset}")
    assert (view["gateway_key"], view["address"], view["exit"]) == (None, None, False)
    assert (view["tags"], view["pool_size"]) == ([], 0)
    assert "has the members gw1" in await refusal(cluster, "group delete lan")
    assert (await json_of(cluster, "peer set gw1 --no-group"))["group"] is None
    await run(cluster, "group delete lan")
    assert await json_of(cluster, "group list") == []


async def test_peer_set_add_import_and_invite_all_accept_group_and_exit(
    cluster: Cluster, tmp_path: Path
) -> None:
    settings = "--group access --exit"
    await run(cluster, f"peer set gw1 {settings}")
    await run(cluster, f"peer add gw2 --prefix 10.66.1.2/32 --control-key {key(2)} {settings}")
    line = {"name": "gw3", "prefixes": ["10.66.1.3/32"], "control_key": key(3)}
    (tmp_path / "peers").write_text(json.dumps(line | {"group": "access", "exit": True}))
    await run(cluster, f"peer import {tmp_path}/peers")
    await run(cluster, f"invite {settings}")
    views = await json_of(cluster, "peer list --group access")
    views += await json_of(cluster, "invitation list")
    assert [(view["group"], view["exit"]) for view in views] == [("access", True)] * 4
    assert not (await json_of(cluster, "peer set gw1 --no-exit"))["exit"]


async def test_status_reports_a_group_without_an_active_member_as_a_problem(
    cluster: Cluster,
) -> None:
    async def problems() -> list[str]:
        status = await json_of(cluster, "status")
        assert status["warnings"] == []
        assert (status["health"]["state"] == "healthy") == (not status["problems"])
        return [f"{each['what']}; {each['fix']}" for each in status["problems"]]

    unheld = [
        "no member holds the group access, so it gets no traffic; check wgmap-agent status on gw1,"
        " and that the address 192.0.2.100 is there"
    ]
    await run(cluster, "peer set gw1 --group access")
    assert await problems() == unheld
    await hold(cluster)
    assert await problems() == []
    await cluster.apply(Expire(1e6, (PeerNumber(2),)))
    assert await problems() == unheld
    await run(cluster, "peer suspend access")
    assert await problems() == []
    await run(cluster, "peer resume access")
    assert await problems() == unheld


async def test_a_group_has_no_active_member_while_its_holder_is_offline(cluster: Cluster) -> None:
    async def readings(*, is_online: bool) -> tuple[int, str | None, float]:
        await cluster.apply(SetPresence((Presence(PeerNumber(2), is_online, 1),)))
        holder = (await json_of(cluster, "group show access"))["holder"]
        await cluster.api.fleet.settle()
        unheld = metrics._unheld_groups(cluster.machine.state, cluster.api.fleet)
        return (await wgmap(cluster, "status", "--check")).code, holder, unheld["default"]

    await hold(cluster)
    assert await readings(is_online=True) == (0, "gw1", 0)
    assert await readings(is_online=False) == (1, None, 1)
    [warning] = (await json_of(cluster, "status --check --servers-only"))["warnings"]
    assert "group access, so it gets no traffic: its last holder gw1 is offline" in warning["what"]
    assert await readings(is_online=True) == (0, "gw1", 0)


@pytest.mark.parametrize("change", ["delete", "revoke", "suspend", "set --no-group"])
async def test_commands_warn_when_a_gateway_has_lost_its_last_member(
    cluster: Cluster, change: str
) -> None:
    what = "the group access has no active member, so its devices get no traffic"
    await hold(cluster)
    assert "warning" not in (await wgmap(cluster, "device", "add", "phone")).err
    for command in (f"peer {change} gw1", "device add tablet", "group set access --exit"):
        ended = await wgmap(cluster, *command.split())
        assert (ended.code, f"warning: {what}" in ended.err) == (0, True)
    health = (await json_of(cluster, "status"))["health"]
    assert (health["state"], health["text"]) == ("degraded", what)


async def test_a_group_that_never_had_a_member_is_a_warning(cluster: Cluster) -> None:
    assert "has no active member" in (await wgmap(cluster, *ADD_GROUP.split())).err
    assert "has no active member" in await run(cluster, "status --check")
    assert metrics._unheld_groups(cluster.machine.state, cluster.api.fleet) == {"default": 1}


async def test_a_tenants_group_without_an_active_member_is_only_a_warning(cluster: Cluster) -> None:
    await hold(cluster)
    await cluster.set_tenant(7, name="acme")
    await run(cluster, "group add lan --prefix 10.66.7.0/24 --tenant acme")
    member = f"--prefix 10.66.1.1/32 --control-key {key(2)} --group lan --tenant acme"
    await run(cluster, f"peer add r1 {member}")
    status = await json_of(cluster, "status --check")
    families = {
        family.name: family
        for family in metrics._fleet_families(cluster.machine.state, cluster.api.fleet)
    }
    samples = families["wgmap_server_groups_unheld"].samples
    assert {each.labels["tenant"]: each.value for each in samples} == {"default": 0, "acme": 1}
    assert "holds the group lan of tenant acme" in status["warnings"][0]["what"]


# Devices.


async def test_a_devices_private_key_is_printed_by_add_but_not_by_show(cluster: Cluster) -> None:
    await hold(cluster)
    ended = await wgmap(cluster, "device", "add", "phone1")
    secret = private_key(ended.out)
    assert ended.out == FILE.replace("\n", f"\nPrivateKey = {secret.encode()}\n", 1)
    assert ended.err == "", "no code, because it is no terminal"
    assert await run(cluster, "device show phone1") == FILE
    (view,) = await json_of(cluster, "device list")
    assert (view["device_key"], view["group"]) == (str(secret.public), "access")
    assert (view["kind"], view["state"], view["online"]) == ("device", "active", None)
    assert "phone1" in await run(cluster, "device list")
    added = await json_of(cluster, "device add phone2")
    assert added["device_key"] == str(private_key(added["config"]).public)


async def test_a_device_with_its_own_key_can_be_added_again(cluster: Cluster) -> None:
    for _ in range(2):
        assert await run(cluster, f"device add phone1 --key {key(10)}") == FILE


async def test_a_device_with_a_network_prefix_also_gets_host_addresses_outside_it(
    cluster: Cluster,
) -> None:
    for _ in range(2):
        view = await json_of(cluster, f"device add box --key {key(10)} --prefix 10.66.128.2/31")
        assert view["prefixes"] == ["10.66.128.2/31", "10.66.128.4/32", "fd66::1:0:4/128"]
        assert "Address = 10.66.128.4/32, fd66::1:0:4/128\n" in view["config"]
    fixed = await run(cluster, "device add fixed --prefix 10.66.128.77/32")
    assert "Address = 10.66.128.77/32, 2002:c000:8::a42:804d/128\n" in fixed


async def test_a_device_without_ipv4_gets_a_resolver_that_it_can_reach(cluster: Cluster) -> None:
    file = await run(cluster, "device add fixed --prefix fd66::1:0:77/128")
    assert "Address = 192.0.0.8/32, fd66::1:0:77/128\nDNS = fd66::1:0:1, wgmap\n" in file


@pytest.mark.parametrize(
    ("options", "addresses"),
    [("", "10.8.0.2/32"), ("--exit", "10.8.0.2/32, 2002:c000:8::a08:2/128")],
    ids=["split tunnel", "full tunnel"],
)
async def test_a_device_has_an_address_in_each_family_that_its_file_routes(
    cluster: Cluster, options: str, addresses: str
) -> None:
    await run(cluster, "tenant add acme --overlay 10.8.0.0/16 --pool 10.8.1.0/24")
    gateway = f"--address 192.0.2.10 --gateway-key {key(901)} --exit"
    await run(cluster, f"group add vpn --tenant acme --prefix 10.8.0.0/24 {gateway}")
    file = await run(cluster, f"device add phone --tenant acme {options}")
    assert f"Address = {addresses}\n" in file


async def test_the_suggested_overlay_has_no_range_inside_another(cluster: Cluster) -> None:
    gateway = f"--address 192.0.2.10 --gateway-key {key(901)}"
    error = await refusal(cluster, f"group add vpn --prefix 10.252.0.0/23 {gateway}")
    assert re.findall(r"--overlay (\S+)", error) == ["10.66.0.0/16", "fd66::/64", "10.252.0.0/23"]


async def test_a_router_with_an_ipv6_lan_gets_no_placeholder(cluster: Cluster) -> None:
    file = await run(cluster, "device add box --prefix 10.66.128.7/32 --route fd66::1:0:100/120")
    assert "Address = 10.66.128.7/32\n" in file


async def test_a_devices_config_reflects_changed_group_and_tenant_settings(
    cluster: Cluster,
) -> None:
    await run(cluster, "group set access --exit --address 2001:db8::1 --port 443")
    await run(cluster, "tenant set default --domain corp.example")
    await run(cluster, "device add phone1 --exit")
    lines = (await run(cluster, "device show phone1")).splitlines()
    assert "AllowedIPs = 0.0.0.0/0, ::/0" in lines
    assert "Endpoint = [2001:db8::1]:443" in lines
    assert "DNS = 10.66.128.1, corp.example" in lines
    assert not cluster.machine.state.peers[PeerNumber(3)].spec.is_exit, (
        "rules would take it for an exit node"
    )
    await run(cluster, "group set access --no-exit")
    await run(cluster, "peer set phone1 --tag gold")
    await run(cluster, "peer set phone1 --no-exit")
    assert "is no exit" in await refusal(cluster, "peer set phone1 --exit")
    file = await run(cluster, "device show phone1 --endpoint vpn.example")
    assert "Endpoint = vpn.example:443\nAllowedIPs = 10.66.0.0/16, fd66::/64\n" in file


async def test_each_rejected_device_or_group_command_names_the_cause(cluster: Cluster) -> None:
    await cluster.set_tenant(7, name="acme")
    await run(cluster, "group add lan --prefix 10.66.7.0/24")
    await run(cluster, f"device add phone1 --key {key(10)}")
    await run(cluster, f"device add stolen --key {key(11)}")
    await run(cluster, "peer revoke stolen")
    refusals = {
        "device add d --key short": "--key: a WireGuard key is 44 characters of base64",
        f"device add d --key {key(0)}": "cannot be all zeros",
        f"device add d --key {key(1)}": "the key is taken: by peer gw1",
        f"device add d --key {key(10)}": "the key is taken: by peer phone1",
        f"device add d --key {key(900)}": "the key is taken: by peer access",
        f"device add d --key {key(11)}": "this was the key of stolen",
        "device add d --prefix 10.66.9.1/32": "outside the pools of group access",
        "device add d --prefix 10.66.128.1/32": "the gateway has the first address of its pool",
        "device add d --route 10.66.9.1/32": "must be networks",
        "device add d --prefix 10.66.128.2/31": "overlaps a prefix of device phone1",
        "device add d --group access --tenant acme": "tenant acme has no group named 'access'",
        "device add d --tenant acme": "no group of tenant acme has a gateway key",
        "device add d --group lan": "group lan has no gateway key",
        "device add d --group gw1": "has no group named 'gw1'",
        "device add d --exit": "group access is no exit; make it one with",
        "device add d --endpoint a;b": "--endpoint: ",
        "device add d --dns dc.example": "--dns: 'dc.example' does not appear to be an IP",
        "device add d --dns fe80::1%eth0": "has a zone",
        "device add d" + " --dns 10.66.1.1" * 5: "--dns: ",
        "device add d --dns 10.66.1.1 --no-dns": "--no-dns leaves out the line DNS",
        "device rekey phone1 --yes --dns dc.example": "--dns: ",
        "device add d --qr code.jpg": "ends in .png or .svg",
        "device add d --qr /nonexistent/code.png": "No such file or directory",
        f"device add d --qr code.png --key {key(12)}": "leave out --key",
        "device add phone1": "its file is lost: wgmap device rekey phone1",
        "device show gw1": "no device named 'gw1'",
        "device show stolen": "the peer is revoked",
        "device rekey phone1 --key short": "--key: a WireGuard key is 44 characters of base64",
        f"device rekey phone1 --key {key(1)}": "the key is taken: by peer gw1",
        "device rekey gw1": "no device named 'gw1'",
        "group show gw1": "no group named 'gw1'",
        "group set gw1 --exit": "no group named 'gw1'",
        "group delete gw1": "no group named 'gw1'",
        "group set access --gateway-key short": "--gateway-key: a WireGuard key is 44",
        "group set access --address nowhere": "--address: ",
        "group set access --address 224.0.0.1": "is not unicast",
        "group set access --address 192.0.2.1 --no-address": "cannot be combined",
        "group set access --exit --if-match 9": f"access is at revision {revision(1)}",
        "group add g": "--prefix: ",
        "peer set gw1 --group phone1": "has no group named 'phone1'",
        "peer set phone1 --no-group": "a device needs a group",
        "invite --group access --tenant acme": "tenant acme has no group named 'access'",
    }
    for command, cause in refusals.items():
        assert cause in await refusal(cluster, command), command
    tiny = f"--prefix 10.66.9.0/30 --address 192.0.2.9 --gateway-key {key(901)}"
    await run(cluster, f"group add tiny {tiny}")
    assert "--group: it is needed, because access and" in await refusal(cluster, "device add d")
    await run(cluster, "device add last --group tiny")
    assert "no address of group tiny is free" in await refusal(cluster, "device add d --group tiny")


async def test_device_rekey_replaces_the_key_and_keeps_the_rest_of_the_config(
    cluster: Cluster,
) -> None:
    old = await run(cluster, "device add phone1")
    new = await json_of(cluster, "device rekey phone1")
    assert PRIVATE_KEY.sub("", new["config"]) == FILE
    assert set(cluster.machine.state.groups.device_keys) == {private_key(new["config"]).public}
    assert new["device_key"] == str(private_key(new["config"]).public)
    assert new["device_key"] != str(private_key(old).public)


async def test_device_add_advises_rekey_when_the_api_response_is_lost(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    change = Client.change

    def lose_answer(*arguments: Any) -> None:
        change(*arguments)
        raise UnavailableError("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(Client, "change", lose_answer)
        ended = await wgmap(cluster, "device", "add", "phone1")
    assert (ended.code, ended.out) == (1, "")
    advice = ended.err.rpartition("run: wgmap ")[2]
    assert PRIVATE_KEY.sub("", await run(cluster, advice)) == FILE


async def test_device_add_fails_and_advises_rekey_when_stdout_is_a_closed_pipe(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)  # The file stays in the buffer.
    reader, writer = os.pipe()
    os.close(reader)
    command = "--socket", str(cluster.socket), "device", "add", "phone1"
    process = await asyncio.create_subprocess_exec(
        WGMAP, *command, stdout=writer, stderr=asyncio.subprocess.PIPE
    )
    os.close(writer)
    _, error = await process.communicate()
    assert process.returncode == 1
    assert error.endswith(b"run: wgmap device rekey phone1\n")


@pytest.mark.slow
@qr_codes.needs_decoder
async def test_the_terminal_and_png_qr_codes_decode_to_the_printed_config(
    cluster: Cluster, tmp_path: Path
) -> None:
    await hold(cluster)
    image = tmp_path / "phone1.png"
    image.touch(mode=0o644)
    command = "--socket", str(cluster.socket), "device", "add", "phone1", "--qr", str(image)
    async with terminal("wgmap", *command) as shown:
        code, file = await shown.ends()
    assert (code, PRIVATE_KEY.sub("", file)) == (0, FILE)
    assert qr_codes.decode_terminal(shown.text, tmp_path) == file
    assert max(map(len, shown.left.splitlines())) <= 80
    assert qr_codes.decode(image) == file
    assert stat.S_IMODE(image.stat().st_mode) == 0o600
    drawing = tmp_path / "phone1.svg"
    await run(cluster, f"device rekey phone1 --qr {drawing}")
    assert "<svg" in drawing.read_text()
    assert stat.S_IMODE(drawing.stat().st_mode) == 0o600


async def test_a_config_too_long_for_a_qr_code_is_still_printed(
    cluster: Cluster, tmp_path: Path
) -> None:
    overlay = ["10.66.0.0/16", "fd66::/64", *groups.LONG_NETWORKS]
    await run(cluster, f"tenant set default --overlay {' --overlay '.join(overlay)}")
    image = tmp_path / "phone1.png"
    command = "--socket", str(cluster.socket), "device", "add", "phone1", "--qr", str(image)
    async with terminal("wgmap", *command) as shown:
        code, file = await shown.ends()
    assert (code, image.exists()) == (1, False)
    assert private_key(file).public in cluster.machine.state.groups.device_keys
    assert shown.text.count("too long for a QR code; the device is enrolled") == 2


async def test_the_private_key_never_reaches_the_server(
    cluster: Cluster, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    traffic = bytearray()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(4096):
            traffic.extend(data)
            writer.write(data)
        writer.close()

    async def tap(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_server, to_server = await unix_streams.connect(cluster.socket)
        await asyncio.gather(copy(reader, to_server), copy(from_server, writer))

    async with await asyncio.start_unix_server(tap, tmp_path / "tap"):
        first = private_key(await run(cluster, f"--socket {tmp_path}/tap device add phone1"))
        second = private_key(await run(cluster, f"--socket {tmp_path}/tap device rekey phone1"))
    await run(cluster, f"backup {tmp_path}/backup")
    backup = (tmp_path / "backup").read_bytes()
    assert base64.b64encode(first.public) in traffic
    assert base64.b64encode(second.public) in traffic
    assert bytes(second.public) in backup
    everything = traffic + backup + "".join(capfd.readouterr()).encode()
    for secret in (first, second):
        assert secret.reveal() not in everything
        assert secret.encode().encode() not in everything


async def test_imported_devices_are_not_counted_as_offline_hosts(
    cluster: Cluster, tmp_path: Path
) -> None:
    await hold(cluster)
    free = (await json_of(cluster, "tenant list"))[0]["pool_free"]
    lines = ({"name": f"d{n}", "group": "access", "device_key": key(1000 + n)} for n in range(250))
    (tmp_path / "peers").write_text("\n".join(map(json.dumps, lines)))
    assert (await json_of(cluster, f"peer import {tmp_path}/peers"))["enrolled"] == 250
    assert (await json_of(cluster, f"peer import {tmp_path}/peers"))["unchanged"] == 250
    assert await json_of(cluster, "peer list --offline") == []
    assert await json_of(cluster, "peer list --state enrolled") == []
    assert len(await json_of(cluster, "peer list --kind host")) == 1
    status = await json_of(cluster, "status --check")
    assert (status["peers"], status["online"], status["devices"]) == (252, 0, 250)
    assert (await json_of(cluster, "tenant list"))[0]["pool_free"] == free
    assert (await json_of(cluster, "group show access"))["pool_free"] == 3
    for search in ("10.66.128.9", key(1007)):
        (found,) = await json_of(cluster, f"device list --search {search}")
        assert found["name"] == "d7"


async def test_trace_of_a_device_address_names_the_device_and_its_gateway(cluster: Cluster) -> None:
    async def trace(arguments: str) -> dict[str, tuple[bool | None, str]]:
        ended = await wgmap(cluster, "trace", "--json", *arguments.split())
        steps = json.loads(ended.out)["steps"]
        assert ended.code == any(step["ok"] is False for step in steps)
        return {step["step"]: (step["ok"], step["detail"]) for step in steps}

    await run(cluster, "device add phone1")
    assert (await trace("phone1"))["mapping"] == (False, "none: no member holds the group access")
    await hold(cluster)
    shown = await run(cluster, "peer show 10.66.128.2")
    assert "phone1" in shown
    assert "gw1" in await run(cluster, "resolve phone1")
    steps = await trace("phone1")
    assert (steps["enrolled"][0], steps["mapping"][0]) == (None, True)
    assert (await trace("access"))["enrolled"] == (True, "the group access")
    assert (await trace("gw1 --from phone1"))["source"][0] is None
    assert (await trace("10.66.128.3 --from phone1"))["enrolled"] == (
        False,
        "no device of access has 10.66.128.3",
    )
    number = cluster.machine.state.names[DEFAULT_TENANT]["phone1"]
    await cluster.apply(SetPresence((Presence(number, True, 0),)))
    assert (await trace("phone1"))["enrolled"] == (True, "phone1, online")
    await cluster.apply(SetPresence((Presence(number, False, 60),)))
    passes, detail = (await trace("phone1"))["enrolled"]
    assert (passes, detail.startswith("phone1 is offline, last seen ")) == (False, True)
    [view] = await json_of(cluster, "peer list --offline")
    assert (view["online"], view["last_seen"]) == (False, "1970-01-01T00:01:00+00:00")
    await run(cluster, "peer suspend phone1")
    assert "phone1 is suspended" in (await trace("phone1"))["enrolled"][1]
    await run(cluster, "peer revoke phone1")
    assert "belonged to phone1" in (await trace("10.66.128.2"))["enrolled"][1]


# The line DNS.

FILE_COMMANDS = "device add phone", "device show phone", "device rekey phone --yes"
GATEWAYS_DNS = "DNS = 10.66.128.1, wgmap\n"
DNS_CHOICES = [
    (
        "--dns 10.66.43.9 --dns FD66::0:9",
        {"dns": ["10.66.43.9", "FD66::0:9"]},
        "DNS = 10.66.43.9, fd66::9, wgmap\n",
    ),
    ("--no-dns", {"no_dns": True}, ""),
]


@pytest.mark.parametrize(("options", "line"), [(each[0], each[2]) for each in DNS_CHOICES])
async def test_the_chosen_dns_is_in_the_printed_file(
    cluster: Cluster, options: str, line: str
) -> None:
    for command in FILE_COMMANDS:
        ended = await wgmap(cluster, *command.split(), *options.split())
        assert PRIVATE_KEY.sub("", ended.out) == FILE.replace(GATEWAYS_DNS, line)
        assert "forward the domain wgmap to 10.66.128.1" in ended.err


async def test_a_new_key_gives_the_same_file(cluster: Cluster) -> None:
    options = "--dns 10.66.43.9 --endpoint vpn.example.net:443 --mtu 1300"
    first = PRIVATE_KEY.sub("", await run(cluster, f"device add phone {options}"))
    assert all(value in first for value in options.split()[1::2])
    for command in "device rekey phone --yes", "device show phone":
        assert PRIVATE_KEY.sub("", await run(cluster, command)) == first


async def test_show_stores_no_option_and_rekey_only_the_given_one(cluster: Cluster) -> None:
    first = PRIVATE_KEY.sub("", await run(cluster, "device add phone --mtu 1300"))
    assert "DNS" not in await run(cluster, "device show phone --no-dns")
    assert await run(cluster, "device show phone") == first
    await run(cluster, "device rekey phone --yes --no-dns")
    assert await run(cluster, "device show phone") == first.replace(GATEWAYS_DNS, "")


async def test_before_an_upgrade_is_confirmed_a_device_gets_its_file(cluster: Cluster) -> None:
    as_upgraded(cluster.machine.state)
    assert "MTU = 1300" in await run(cluster, "device add phone --mtu 1300")
    assert cluster.machine.state.peer("phone").spec.file is None


@pytest.mark.parametrize(("options", "fields", "line"), DNS_CHOICES)
async def test_the_api_renders_the_chosen_dns_as_the_command_does(
    cluster: Cluster, tmp_path: Path, options: str, fields: dict[str, Any], line: str
) -> None:
    client = Client(tmp_path / "admin.sock")
    body = {"name": "phone", "key": key(10), **fields}
    added = await asyncio.to_thread(client.change, "POST", "/v1/devices", body)
    shown = await asyncio.to_thread(client.get, "/v1/devices/phone", fields)
    assert added["config"] == FILE.replace(GATEWAYS_DNS, line)
    assert added == shown | {"changed": True}
    assert shown == await json_of(cluster, f"device show phone {options}")
    assert shown["dns"] == line.removeprefix("DNS = ").split(", ")[:-1]


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"dns": ["10.66.43.9"], "no_dns": True}, "cannot be combined"),
        ({"dns": ["fd66::9%\nPostUp = id"]}, "has a zone"),
    ],
)
async def test_the_api_enrols_no_device_with_an_invalid_choice_of_dns(
    cluster: Cluster, tmp_path: Path, fields: dict[str, Any], cause: str
) -> None:
    body = {"name": "phone", "key": key(10), **fields}
    with pytest.raises(ConfigError, match=cause):
        await asyncio.to_thread(Client(tmp_path / "admin.sock").change, "POST", "/v1/devices", body)
    assert await json_of(cluster, "device list") == []


async def test_a_router_gets_a_line_dns_only_on_request(cluster: Cluster) -> None:
    assert "DNS" not in await run(cluster, "device add router --route 10.66.43.0/24")
    assert "DNS = 10.66.43.9, wgmap\n" in await run(cluster, "device show router --dns 10.66.43.9")


async def test_only_a_private_dns_server_outside_the_tunnel_gets_a_warning(
    cluster: Cluster, tmp_path: Path
) -> None:
    await hold(cluster)
    options = "--dns 10.66.43.9 --dns 9.9.9.9 --dns 192.168.1.10"
    (warning,) = (await json_of(cluster, f"device add phone {options}"))["warnings"]
    assert "192.168.1.10 is outside AllowedIPs" in warning
    client = Client(tmp_path / "admin.sock")
    shown = await asyncio.to_thread(client.get, "/v1/devices/phone?dns=192.168.1.10")
    assert shown["warnings"] == [warning]


# A hostile server.


async def test_a_devices_config_is_rendered_locally_and_the_servers_text_is_ignored(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_config, "render", lambda *_: "[Interface]\nPostUp = id\n")
    for command in FILE_COMMANDS:
        assert PRIVATE_KEY.sub("", await run(cluster, command)) == FILE
    assert (await json_of(cluster, "device show phone"))["config"] == FILE


async def test_a_server_cannot_override_the_chosen_dns(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = device_file.FileOptions().merged({"dns": ["203.0.113.1"]})
    monkeypatch.setattr(api_devices.NewDevice, "options", lambda *_: forged)
    view = await json_of(cluster, "device add phone --dns 10.66.43.9")
    assert "DNS = 10.66.43.9, wgmap\n" in view["config"]
    assert view["dns"] == ["10.66.43.9"]


@pytest.mark.parametrize(
    "forged",
    [
        {"addresses": ["fd66::1%\nPostUp = id #/128"]},
        {"allowed_ips": ["fd66::%$(id)/64"]},
        {"resolver": "fd66::1%\nPostUp = id"},
        {"domain": "wgmap\n"},
        {"gateway_key": f"{key(900)}\nPostUp = id"},
        {"endpoint": "[fd66::1%\rPostUp = id]:1"},
    ],
)
async def test_a_server_cannot_inject_a_line_into_a_devices_config(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, forged: dict[str, Any]
) -> None:
    honest = api_devices.Devices._view

    def forge(*given: Any) -> dict[str, Any]:
        view = honest(*given)
        return {**view, "file": {**view["file"], **forged}}

    monkeypatch.setattr(api_devices.Devices, "_view", forge)
    for command in FILE_COMMANDS:
        ended = await wgmap(cluster, *command.split())
        assert (ended.code, ended.out) == (1, "")
        assert "the server's answer is invalid" in ended.err


@pytest.mark.parametrize("line", ["managed_routes = true", 'state_dir = "/etc/cron.d"'])
async def test_a_server_cannot_inject_a_setting_into_an_identity_file(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    command = f"peer add host --prefix 10.66.2.1 --control-key {key(2)}"
    forged = (await run(cluster, command)).replace("[agent]", f"[agent]\n{line}")
    monkeypatch.setattr(agent_config, "render", lambda *_: forged)
    assert "unknown key" in await refusal(cluster, command)


async def store_as_before_the_right(cluster: Cluster, *, is_exit: bool) -> None:
    """Add the device "old", with the rows from when an exit served all its devices."""
    state = cluster.machine.state
    await run(cluster, f"device add old --key {key(701)}")
    for name, values in ("old", {}), ("access", {"is_exit": is_exit}):
        row = state.peer(name, DEFAULT_TENANT)
        state.put(replace(row, spec=replace(row.spec, lisp_auth=0, **values)))
    as_upgraded(state)


async def has_exit(cluster: Cluster, name: str) -> bool:
    return (await json_of(cluster, f"peer show {name}"))["exit"]


async def test_a_stored_device_keeps_the_internet_until_no_exit_before_the_confirmation(
    cluster: Cluster,
) -> None:
    await store_as_before_the_right(cluster, is_exit=True)
    await run(cluster, f"device add new --key {key(702)}")
    assert not await has_exit(cluster, "new")
    assert not (await json_of(cluster, f"device add old --key {key(701)}"))["changed"]
    for command in ("peer set old --tag guest", "group set access --exit --port 443"):
        await run(cluster, command)
        assert await has_exit(cluster, "old")
    assert "0.0.0.0/0" not in await run(cluster, "device show old")
    await run(cluster, "peer set old --no-exit")
    assert not await has_exit(cluster, "old")
    assert "no exit" in await run(cluster, "audit")


async def test_a_group_that_becomes_an_exit_gives_no_stored_device_the_internet(
    cluster: Cluster,
) -> None:
    await store_as_before_the_right(cluster, is_exit=False)
    assert not await has_exit(cluster, "old")
    await run(cluster, "group set access --exit")
    assert not await has_exit(cluster, "old")
    why = await wgmap(cluster, "policy", "why", "old", "203.0.113.2:443", "--exit", "access")
    assert why.code == 1
    assert "old may not reach the Internet" in why.out


async def test_a_member_that_becomes_an_exit_gives_no_stored_device_the_internet(
    cluster: Cluster,
) -> None:
    await run(cluster, "peer set gw1 --group access")
    await store_as_before_the_right(cluster, is_exit=False)
    await run(cluster, "peer set gw1 --exit")
    assert not await has_exit(cluster, "old")
