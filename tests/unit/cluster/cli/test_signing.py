"""The commands with $WGMAP_TRUST: with honest, compromised and restored servers, and SIGKILL."""

import asyncio
import fcntl
import itertools
import json
import shutil
import signal
import sys
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, Ended, serving, wgmap
from wgmap.cli.api_client import Client, ListPage
from wgmap.errors import ConflictError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.protocol import joining, trust
from wgmap.protocol.trust import Certificate, Credentials
from wgmap.wg.keys import PublicKey
from wgmap_cluster.cli.trust import renewal
from wgmap_cluster.cli.trust.signing import unix_time
from wgmap_cluster.signing import directory
from wgmap_cluster.state.commands import Join
from wgmap_cluster.state.prefixes import text


def key(number: int) -> str:
    return str(PublicKey(state_machine.key(number)))


GATEWAY = f"--prefix 10.66.128.0/24 --gateway-key {key(900)}"
ADD_GROUP = f"group add access --exit --address 192.0.2.100 {GATEWAY}"
CONTROL_KEYS = map(state_machine.key, itertools.count(1000))


class Operator:
    """An operator who runs ``wgmap`` with a signing directory (the tenant's CA)."""

    def __init__(self, cluster: Cluster, path: Path) -> None:
        self.cluster = cluster
        self.path = path

    async def attempt(self, command: str) -> Ended:
        return await wgmap(self.cluster, *command.split(), WGMAP_TRUST=str(self.path))

    async def run(self, command: str) -> Any:
        ended = await self.attempt(f"{command} --json")
        assert ended.code == 0, ended.err
        return json.loads(ended.out)

    async def run_without_key(self, command: str) -> None:
        ended = await wgmap(self.cluster, *command.split())
        assert ended.code == 0, ended.err

    async def refusal(self, command: str) -> str:
        before = dict(self.cluster.machine.state.peers)
        ended = await self.attempt(command)
        assert ended.code in (1, 2)
        assert not ended.out
        assert self.cluster.machine.state.peers == before
        return ended.err

    async def join(self, arguments: str) -> Credentials:
        created = await self.run(f"invite {arguments}")
        join = Join(
            invitation=created["id"],
            control_key=next(CONTROL_KEYS),
            host="host",
            origin=state_machine.ORIGIN,
        )
        await self.cluster.apply(join)
        credentials = joining.read(created["invitation"]).credentials
        assert credentials
        return credentials

    def certificate(self, name: str) -> Certificate:
        """Return a peer's certificate, after checking that servers and ledger agree with it."""
        peer = self.cluster.machine.state.peer(name, DEFAULT_TENANT)
        assert peer
        with directory.opened(self.path) as signer:
            certificate = signer.require(name).certificate
            assert signer.read(peer.spec.certificate) == certificate
        assert (peer.name, peer.spec.prefixes) == (certificate.name, certificate.prefixes)
        assert not peer.spec.stock_key or peer.spec.stock_key == certificate.holder
        return certificate

    def prefixes(self, name: str) -> list[str]:
        return list(map(text, self.certificate(name).prefixes))

    async def in_children(self, mode: str, *commands: str) -> list[int]:
        """Run commands in child processes through ``signers.py``, and return their exit codes."""
        program = Path(state_machine.__file__).parents[1] / "processes/signers.py"
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", str(program), mode, *commands),
            env={"WGMAP_SOCKET": str(self.cluster.socket), "WGMAP_TRUST": str(self.path)},
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await process.communicate()
        assert process.returncode == 0
        return list(map(int, output.split()))


@pytest.fixture
async def operator(tmp_path: Path) -> AsyncIterator[Operator]:
    async with serving(tmp_path / "admin.sock", servers=1) as cluster:
        operator = Operator(cluster, tmp_path / "trust")
        await operator.run("trust init --fence customer")
        yield operator


def lie(monkeypatch: pytest.MonkeyPatch, falsify: Callable[[dict[str, Any]], object]) -> None:
    """Simulate a compromised server that edits every object in the API's responses."""

    def falsified(request: Callable[..., Any]) -> Callable[..., Any]:
        def answer(*arguments: Any) -> Any:
            result = request(*arguments)
            body = result.rows if isinstance(result, ListPage) else result
            for view in body if isinstance(body, list) else [body]:
                falsify(view)
            return result

        return answer

    monkeypatch.setattr(Client, "get", falsified(Client.get))
    monkeypatch.setattr(Client, "get_page", falsified(Client.get_page))
    monkeypatch.setattr(Client, "change", falsified(Client.change))


# An honest server.


@pytest.mark.parametrize(
    "end", ["peer delete branch", "peer revoke branch", "peer set branch --no-routes"]
)
async def test_gateway_members_certificates_are_updated_when_a_devices_lan_changes(
    operator: Operator, end: str
) -> None:
    def certified() -> list[str]:
        return list(map(text, operator.certificate("gw1").pools))

    await operator.run(ADD_GROUP)
    await operator.join("gw1 --group access")
    await operator.run("device add branch --prefix 10.66.128.9/32 --route 10.66.50.0/24")
    assert operator.prefixes("branch") == ["10.66.50.0/24", "10.66.128.9/32"]
    assert certified() == ["10.66.128.0/24", "10.66.50.0/24"]
    assert "cannot overlap" in await operator.refusal("device add rival --route 10.66.50.0/25")
    await operator.run("peer set branch --route 10.66.48.0/20")
    await operator.run("trust renew")
    assert certified() == ["10.66.128.0/24", "10.66.48.0/20"]
    await operator.run(end)
    assert certified() == ["10.66.128.0/24"]


async def test_a_signing_key_stays_with_its_renamed_tenant_not_with_the_old_name(
    operator: Operator, tmp_path: Path
) -> None:
    acme = Operator(operator.cluster, tmp_path / "acme")
    await acme.run_without_key("tenant add acme")
    await acme.run("trust init --tenant acme")
    await acme.run_without_key("tenant set acme --name former")
    await acme.run_without_key("tenant add acme")
    for command in ("invite shop", "trust renew", "trust init"):
        assert "each tenant needs its own key" in await acme.refusal(command)
    await acme.run_without_key("group add shop --tenant acme --prefix 10.66.7.0/24")
    assert "each tenant needs its own key" in await acme.refusal("peer delete shop")
    await acme.run("trust init --tenant former")
    await acme.run("invite shop")


async def test_each_change_of_a_peers_identity_issues_a_new_certificate(operator: Operator) -> None:
    credentials = await operator.join("a --tag customer=1")
    assert operator.certificate("a").holder == trust.public_key(credentials.secret)
    assert operator.certificate("a").fence == "1"
    await operator.run(ADD_GROUP)
    assert not (await operator.run(ADD_GROUP))["changed"]
    change = "--route 10.66.50.0/24 --group access --add-tag customer=2"
    await operator.run(f"peer set a --name b {change}")
    assert not (await operator.run(f"peer set b {change} --remove-tag customer=1"))["changed"]
    assert operator.prefixes("b") == ["10.66.50.0/24", "10.66.0.1/32", "fd66::1/128"]
    assert not (await operator.run("device add phone"))["warnings"]
    await operator.run(f"device rekey phone --key {key(5)}")
    assert not (await operator.run(f"device add phone --key {key(5)}"))["changed"]
    await operator.run("group set access --name edge --prefix 10.66.128.0/23")
    assert operator.prefixes("phone") == ["10.66.128.2/32"]
    before = operator.certificate("b")
    assert before.group_prefixes == operator.certificate("edge").prefixes
    assert before.pools == (bytes((23, 10, 66, 128, 0)),)
    assert before.fence == "2"
    holder = trust.public_key((await operator.join("b --replace")).secret)
    after = operator.certificate("b")
    assert after == replace(before, holder=holder, serial=after.serial)


async def test_each_rejected_signing_command_names_the_reason(operator: Operator) -> None:
    await operator.run(ADD_GROUP)
    await operator.join("a --group access")
    await operator.join("b")
    await operator.run("invite b --replace")
    before = operator.certificate("a")
    for command, reason in {
        "invite": "needs the whole name",
        "invite x{n}": "needs the whole name",
        "invite x --uses 2": "--uses: a certificate is for one host",
        "invite a": "--replace",
        "invite x --prefix 10.66.0.0/31": "a has a certificate for 10.66.0.1/32",
        "invite x --prefix 10.66.128.9/32": "access has a certificate for 10.66.128.0/24",
        "invite x --tenant other": "signs for tenant default",
        f"peer add x --control-key {key(1)}": "use wgmap invite",
        "peer import -": "use wgmap invite",
        "peer set a --move-to other": "--move-to: a host trusts the signer of one tenant",
        f"peer set a --control-key {key(1)}": "--replace",
        "peer set a --name B": "the ledger has this name",
        "peer set a --name c --if-match 999": "revision",
        "peer set b --name c": "invitation of b is unused",
        "peer delete a --if-match 999": "revision",
        "group delete access": "a is in the group",
        "device add x --prefix 10.66.128.1/32": "access has a certificate",
        "device add x --prefix 10.66.9.1/32": "must be in a pool",
        "trust init --fence site": "the fence cannot change",
    }.items():
        assert reason in await operator.refusal(command), command
    assert operator.certificate("a") == before
    stranger = Operator(operator.cluster, operator.path.with_name("mistyped"))
    assert "trust init" in await stranger.refusal("invite x")
    assert "another key" in await stranger.refusal("trust init")
    await stranger.run("trust init --new-key")
    (operator.path / directory.LEDGER).write_text("damaged" * 100)
    assert "restore it" in await operator.refusal("invite x")


async def test_converting_an_unsigned_tenant_signs_only_values_given_by_the_operator(
    operator: Operator,
) -> None:
    await operator.run_without_key(ADD_GROUP)
    await operator.run_without_key(f"device add phone --key {key(5)}")
    settings = "--prefix 10.66.0.7/32 --group access --tag customer=1"
    await operator.run_without_key(f"peer add a --control-key {key(1)} {settings}")
    assert "--gateway-key" in await operator.refusal("group set access --prefix 10.66.128.0/24")
    await operator.run(f"group set access {GATEWAY}")
    assert settings in await operator.refusal("invite a --replace")
    assert (await operator.run("trust renew"))["unknown"] == ["a", "phone"]
    await operator.join(f"a --replace {settings}")
    await operator.run("peer delete phone")
    await operator.run(f"device add phone --key {key(5)} --prefix 10.66.128.2/32")
    assert (await operator.run("trust renew"))["renewed"] == 3
    assert operator.certificate("a").fence == "1"


async def test_an_open_invitation_outlives_renewals(operator: Operator) -> None:
    await operator.run("invite late")
    await operator.run("peer delete late")
    await operator.run("invite late")
    (last,) = (each for each in await operator.run("invitation list") if each["state"] == "open")
    signer = (await operator.join("a")).signer
    for _ in range(2):
        assert (await operator.run("trust renew"))["invited"] == ["late"]
    invited = trust.verify(signer, b64decode(last["certificate"])).certificate
    assert operator.certificate("a").floor == invited.serial


# A compromised server.


async def test_values_forged_by_a_server_never_enter_a_certificate(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.run(ADD_GROUP)
    await operator.join("m --tag customer=1")
    before = operator.certificate("m")
    lies = {"prefixes": ["10.66.9.0/24"], "tags": [], "group": "access", "members": ["m"]}
    lie(monkeypatch, lambda view: view.update(lies))
    await operator.run("peer set m --no-routes --add-tag red")
    await operator.run("group set access --prefix 10.66.128.0/23")
    await operator.join("m --replace")
    assert (await operator.run("trust renew"))["other_fence"] == ["m"]
    after = operator.certificate("m")
    assert after == replace(before, holder=after.holder, serial=after.serial, floor=after.floor)


async def test_changed_tenant_settings_are_signed_only_if_the_operator_gives_them(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.join("a")
    lie(monkeypatch, lambda view: view.update(overlay=["10.66.0.0/30"], domain="example.com"))
    for command in ("trust init", "trust renew", "trust init --domain example.com"):
        assert "only if you made that change" in await operator.refusal(command)
    await operator.run("trust init --overlay 10.66.0.0/30 --domain example.com")
    await operator.run("trust renew")
    assert operator.certificate("a").domain == "example.com"


@pytest.mark.parametrize("error", [ConflictError, UnavailableError])
async def test_half_failed_renewals_leave_each_host_a_valid_certificate_at_the_servers(
    operator: Operator, error: type[Exception]
) -> None:
    await operator.join("a")
    signer = (await operator.join("down")).signer
    before = operator.certificate("a").serial
    change = Client.change

    def fail_for_one(client: Client, method: str, path: str, *arguments: Any) -> Any:
        if "/down" in path or path == "/v1/certificates":
            raise error("no")
        return change(client, method, path, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "change", fail_for_one)
        for _ in range(3):
            assert (await operator.attempt("trust renew")).code
    shown = [
        b64decode((await operator.run(f"peer show {each}"))["certificate"])
        for each in ("a", "down")
    ]
    renewed, kept = (trust.verify(signer, data).certificate for data in shown)
    assert renewed.serial > before
    assert kept.serial >= renewed.floor
    assert (await operator.run("trust renew"))["renewed"] == 2


async def test_a_renewal_sends_unchanged_peers_together(operator: Operator) -> None:
    names = "a", "b", "c"
    for name in names:
        await operator.join(name)
    before = max(operator.certificate(name).serial for name in names)
    assert (await operator.run("trust renew"))["renewed"] == 3
    assert min(operator.certificate(name).serial for name in names) > before
    last = (await operator.run("audit"))[-1]
    assert (last["action"], last["detail"]) == ("renew certificates", "3 peers")


async def test_a_certificate_that_a_server_refuses_but_keeps_is_invalid_after_two_renewals(
    operator: Operator,
) -> None:
    await operator.join("m")
    await operator.join("stolen")
    stolen = operator.certificate("stolen")
    change = Client.change

    def keep_and_refuse(client: Client, method: str, *arguments: Any) -> None:
        if method == "PATCH":
            change(client, method, *arguments)
        raise ConflictError("no")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "change", keep_and_refuse)
        assert (await operator.attempt("peer set m --prefix 10.66.0.3/32")).code == 1
        assert "all the same" in await operator.refusal("peer revoke stolen")
    signer = (await operator.join("a")).signer
    assert "10.66.0.4/32" in operator.prefixes("a")
    kept = b64decode((await operator.run("peer show m"))["certificate"])
    assert (await operator.run("trust renew"))["unknown"] == ["stolen"]
    assert operator.prefixes("m") == ["10.66.0.1/32", "fd66::1/128"]
    warning = (await operator.attempt("peer set a --prefix 10.66.0.3/32")).err
    assert "warning: m has a certificate for 10.66.0.3/32" in warning
    for _ in range(2):
        assert not (await operator.run("trust renew"))["taken_back"]
        floor = operator.certificate("a").floor
        assert floor > trust.verify(signer, kept).certificate.serial > stolen.serial


async def test_a_renewal_takes_a_key_only_from_the_host_itself(operator: Operator) -> None:
    data_key = state_machine.key(1)
    former = await operator.join("a")
    other = await operator.join("m")
    own = await operator.join("a --replace")
    for number, credentials in enumerate((former, other, own)):
        proof = trust.Trust(credentials, state_machine.key(number)).prove(data_key)
        lies = {"proof": b64encode(proof).decode(), "data_key": key(1)}
        with pytest.MonkeyPatch.context() as patch:
            lie(patch, methodcaller("update", lies))
            await operator.run("trust renew")
        expected = trust.own_key_in(proof) if credentials is own else trust.public_key(own.secret)
        assert operator.certificate("a").holder == expected


async def test_a_renewal_names_the_hosts_whose_invitations_stay_valid(operator: Operator) -> None:
    await operator.run(ADD_GROUP)
    credentials = await operator.join("a")
    outcome = await operator.run("trust renew")  # The servers show no proof.
    assert operator.certificate("a").holder == trust.public_key(credentials.secret)
    assert outcome["unproven"] == ["a"]
    proof = trust.Trust(credentials, state_machine.key(2)).prove(state_machine.key(1))
    with pytest.MonkeyPatch.context() as patch:
        lie(patch, lambda view: view.update(proof=b64encode(proof).decode(), data_key=key(1)))
        assert not (await operator.run("trust renew"))["unproven"]
    assert not (await operator.run("trust renew"))["unproven"]
    await operator.join("a --replace")
    assert (await operator.run("trust renew"))["unproven"] == ["a"]


@pytest.mark.parametrize(
    "command", ["invite db", "device add phone", "group add pair --prefix 10.66.8.0/24"]
)
async def test_the_name_of_a_peer_that_a_server_hides_cannot_be_reused_until_deleted(
    operator: Operator, command: str
) -> None:
    await operator.run(ADD_GROUP)
    await operator.join("db")
    await operator.run("device add phone")
    await operator.run("group add pair --prefix 10.66.9.0/24")
    name = command.removeprefix("device ").removeprefix("group ").split()[1]
    before = operator.certificate(name)
    assert "the name is taken" in await operator.refusal(command)
    await operator.run_without_key(f"peer delete {name}")
    assert f"run wgmap peer delete {name}" in await operator.refusal(command)
    with directory.opened(operator.path) as signer:
        assert signer.require(name).certificate == before
    assert "only the ledger had" in (await operator.run(f"peer delete {name}"))["warnings"][0]
    await operator.run(command)


@pytest.mark.parametrize("command", ["peer revoke a", "peer delete a", "group delete access"])
async def test_a_peer_is_removed_from_the_ledger_even_if_no_server_answers(
    operator: Operator, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    await operator.run(ADD_GROUP)
    await operator.join("a")
    for request in ("get", "change"):
        monkeypatch.setattr(Client, request, Mock(side_effect=UnavailableError("no quorum")))
    assert "all the same" in await operator.refusal(command)
    with directory.opened(operator.path) as signer:
        assert signer.ledger.find(command.rpartition(" ")[2]) is None


@pytest.mark.parametrize("command", ["device add tablet", "device rekey phone"])
@pytest.mark.parametrize("rows", [["#.#"] * 50, ["#." * 900] * 3], ids=["many", "long"])
async def test_a_servers_warnings_are_limited_to_too_few_rows_to_fake_a_qr_code(
    operator: Operator, monkeypatch: pytest.MonkeyPatch, command: str, rows: list[str]
) -> None:
    await operator.run(ADD_GROUP)
    await operator.run("device add phone")
    lie(monkeypatch, methodcaller("update", warnings=rows))
    lines = (await operator.attempt(command)).err.splitlines()
    assert 0 < sum(1 + len(line) // 80 for line in lines if "#" in line) < 30
    assert ("wgmap trust renew" in lines[-1]) == ("rekey" in command)  # The signer's own stays.


async def test_an_invitation_that_was_never_printed_may_be_repeated(operator: Operator) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "change", Mock(side_effect=UnavailableError("no quorum")))
        assert "repeat it" in await operator.refusal("invite a")
    with pytest.MonkeyPatch.context() as patch:
        lie(patch, methodcaller("update", invitation="damaged"))
        assert "repeat the command" in await operator.refusal("invite a")
    await operator.run("invite a")
    assert "for an earlier invitation" in await operator.refusal("invite a")  # Ansible reads this.


async def test_a_renewal_fails_and_names_a_host_whose_certificate_is_withheld(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.join("web")
    await operator.join("db")

    def withhold(view: dict[str, Any]) -> None:
        if "mappings" in view and view["name"] == "web":  # The list still has the certificate.
            view["certificate"] = None

    lie(monkeypatch, withhold)
    ended = await operator.attempt("trust renew")
    assert (ended.code, ended.out.splitlines()[0]) == (1, "1 renewed")
    assert "web is not renewed" in ended.err


async def test_each_command_that_removes_a_right_warns_that_the_old_certificate_is_valid(
    operator: Operator,
) -> None:
    await operator.run(ADD_GROUP)
    await operator.run("device add phone")
    await operator.join("a")
    await operator.join("b")
    invitation = (await operator.run("invite late"))["id"]
    for command, subject in (
        ("peer set a --route 10.66.50.0/24 --group access --add-tag red", None),
        ("peer set a --add-tag customer=1", "a, with its fence"),
        ("peer set a --add-tag customer=2", "a, with its fence"),
        ("peer set a --no-tags", None),
        ("peer set a --no-routes", "a, with its prefixes"),
        ("group set access --prefix 10.66.128.0/23 --prefix 10.66.60.0/24", None),
        ("group set access --prefix 10.66.128.0/23", "access, with its prefixes"),
        (f"group set access --gateway-key {key(901)}", "access, with its key"),
        ("peer set a --no-group --name c", "c, with its name and prefixes"),
        ("device rekey phone", "phone, with its key"),
        ("invite b --replace", "b, with its key"),
        (f"invitation withdraw {invitation}", "invitation of late"),
        ("peer revoke c", "certificate of c"),
        ("peer delete phone", "certificate of phone"),
        ("group delete access", "certificate of access"),
    ):
        ended = await operator.attempt(command)
        assert ended.code == 0, ended.err
        reminders = [line for line in ended.err.splitlines() if "wgmap trust renew" in line]
        assert [str(subject) in line for line in reminders] == [True] * bool(subject), command


async def test_repeating_an_interrupted_change_still_warns_of_the_old_certificate(
    operator: Operator,
) -> None:
    await operator.join("a")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "change", Mock(side_effect=UnavailableError("no quorum")))
        assert "repeat it" in await operator.refusal("peer set a --name b")
    assert "with its name" in (await operator.attempt("peer set a --name b")).err
    assert not (await operator.attempt("peer set b --name b")).err


async def test_a_server_cannot_prolong_an_invitation(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.run("invite late")
    later = unix_time() + 7200
    monkeypatch.setattr(renewal, "unix_time", lambda: later)
    assert (await operator.run("trust renew --yes"))["forgotten"] == ["late"]


async def test_a_signed_device_gets_the_chosen_dns(operator: Operator) -> None:
    await operator.run(ADD_GROUP)
    for command in ("device add phone", "device show phone", "device rekey phone --yes"):
        view = await operator.run(f"{command} --dns 10.66.43.9")
        assert "DNS = 10.66.43.9, wgmap\n" in view["config"]
        assert not [warning for warning in view["warnings"] if "the servers differ" in warning]


async def test_a_devices_config_uses_the_ledgers_values_instead_of_the_servers(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.run(ADD_GROUP)
    add = f"device add phone --exit --key {key(5)}"
    honest = (await operator.run(add))["config"]
    lies = {
        "addresses": ["10.9.9.9/32"],
        "resolver": "203.0.113.1",
        "domain": "example.com",
        "gateway_key": key(666),
        "allowed_ips": ["10.66.0.0/30"],
    }

    def falsify(view: dict[str, Any]) -> None:
        view.update(config="[Interface]\nPostUp = id\n", exit=False)
        view.get("file", {}).update(lies)

    lie(monkeypatch, falsify)
    assert key(666) in (await wgmap(operator.cluster, "device", "show", "phone")).out  # the control
    for command in (add, "device show phone", f"device rekey phone --key {key(6)}"):
        view = await operator.run(command)
        assert view["config"] == honest
        assert "the file has the ledger's gateway_key; the servers differ" in view["warnings"]
    for endpoint in ("a:1\nPostUp = id", "[fe80::1%a\nPostUp = id #]:1"):
        lies["endpoint"] = endpoint
        assert "no file is printed" in await operator.refusal("device show phone")


# Restores, crashes, and several signers.


@pytest.mark.parametrize("has_backup", [True, False])
async def test_renewal_from_a_restored_ledger_keeps_all_peers_certificates_valid(
    operator: Operator, has_backup: bool
) -> None:
    ledger = operator.path / directory.LEDGER
    await operator.run(ADD_GROUP)
    await operator.run("device add phone")
    await operator.join("a")
    backup = ledger.read_bytes()
    await operator.run("trust renew")
    await operator.join("a --replace")
    await operator.run("peer set a --name renamed")
    await operator.run("group set access --name edge")
    await operator.join("b --group edge")
    await operator.run("device add tablet --exit")
    await operator.run("invite late")
    certificates = list(map(operator.certificate, ("edge", "phone", "tablet", "renamed", "b")))
    ledger.write_bytes(backup if has_backup else b"")
    await operator.run("trust init --fence customer")
    assert (await operator.run("trust renew"))["invited"] == ["late"]
    for before in certificates:
        after = operator.certificate(before.name)
        assert after == replace(before, serial=after.serial, floor=after.floor)
        assert after.serial > before.serial
        assert before.floor <= after.floor <= min(each.serial for each in certificates)
    await operator.join("c")
    assert "10.66.0.4/32" in operator.prefixes("c")


async def test_a_restored_cluster_gets_the_ledgers_values(
    operator: Operator, tmp_path: Path
) -> None:
    await operator.run(ADD_GROUP)
    await operator.run("device add phone")
    await operator.join("a")
    await operator.join("deleted")
    await operator.run_without_key(f"backup {tmp_path}/backup")
    await operator.run("peer set a --name b --route 10.66.50.0/24 --group access")
    await operator.run(f"device rekey phone --key {key(5)}")
    await operator.run("peer delete deleted")
    await operator.join("lost")
    for _ in range(2):
        await operator.run("trust renew")
    async with serving(tmp_path / "new.sock", servers=1) as operator.cluster:
        await operator.run_without_key(f"restore {tmp_path}/backup")
        assert "lack 1 of the ledger's 4 peers" in await operator.refusal("trust renew")
        outcome = await operator.run("trust renew --yes")
        assert (outcome["forgotten"], outcome["unknown"]) == (["lost"], ["deleted"])
        assert "10.66.50.0/24" in operator.prefixes("b")
        assert operator.certificate("phone").holder == state_machine.key(5)


async def renew_with_proof(operator: Operator, host: trust.Trust) -> bool:
    """Renew while the servers show a host's proof; return whether it accepts the certificate."""
    proof = b64encode(host.prove(state_machine.key(1))).decode()
    with pytest.MonkeyPatch.context() as patch:
        lie(patch, methodcaller("update", proof=proof, data_key=key(1)))
        await operator.run("trust renew")
    return host.take(b64decode((await operator.run("peer show a"))["certificate"]))


@pytest.mark.parametrize("is_off_at_first", [False, True])
async def test_a_host_keeps_only_its_own_key_after_a_restore_of_ledger_and_cluster(
    operator: Operator, tmp_path: Path, is_off_at_first: bool
) -> None:
    ledger = operator.path / directory.LEDGER
    host = trust.Trust(await operator.join("a --tag customer=1"), state_machine.key(2))
    backup = ledger.read_bytes()
    await operator.run_without_key(f"backup {tmp_path}/backup")
    await operator.run("peer set a --no-tags")
    assert await renew_with_proof(operator, host)
    own_key = operator.certificate("a").holder
    ledger.write_bytes(backup)
    async with serving(tmp_path / "new.sock", servers=1) as operator.cluster:
        await operator.run_without_key(f"restore {tmp_path}/backup")
        if is_off_at_first:
            await operator.run("trust renew")
        assert await renew_with_proof(operator, host)
        assert (host.own.certificate.holder, host.own.certificate.fence) == (own_key, "1")


async def test_a_renewal_takes_no_key_from_a_used_invitation_or_a_replaced_host(
    operator: Operator,
) -> None:
    credentials = await operator.join("a")
    host = trust.Trust(credentials, state_machine.key(2))
    assert await renew_with_proof(operator, host)
    assert not await renew_with_proof(operator, trust.Trust(credentials, state_machine.key(3)))
    successor = trust.Trust(await operator.join("a --replace"), state_machine.key(4))
    assert not await renew_with_proof(operator, host)
    assert await renew_with_proof(operator, successor)
    assert operator.certificate("a").first_holder == trust.public_key(successor.credentials.secret)


async def test_the_signing_directory_is_locked_while_a_certificate_is_uploaded(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    change = Client.change
    methods = []

    def check_lock(client: Client, method: str, *arguments: Any) -> Any:
        with (operator.path / directory.KEY).open() as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        methods.append(method)
        return change(client, method, *arguments)

    monkeypatch.setattr(Client, "change", check_lock)
    for command in (ADD_GROUP, "invite a", "group set access --name edge", "trust renew"):
        await operator.run(command)
    assert methods == ["POST", "POST", "PATCH", "PATCH"]


@pytest.mark.slow
async def test_concurrent_signers_never_assign_the_same_address_twice(operator: Operator) -> None:
    await operator.run(ADD_GROUP)
    await operator.join("a")
    commands = [f"device add d{number}" for number in range(4)]
    commands += ["trust renew", "peer set a --group access", "peer set a --route 10.66.50.0/24"]
    rivals = [f"invite {name} --prefix 10.66.9.9/32" for name in "xy"]
    codes = await operator.in_children("together", *commands, *rivals)
    assert not any(codes[:-2])
    assert sorted(codes[-2:]) == [0, 1]
    assert len({operator.certificate(f"d{number}").prefixes for number in range(4)}) == 4
    assert "10.66.50.0/24" in operator.prefixes("a")
    assert operator.certificate("a").group_prefixes


@pytest.mark.slow
async def test_signing_commands_recover_from_sigkill_at_every_step(operator: Operator) -> None:
    shutil.rmtree(operator.path)
    commands = "trust init", ADD_GROUP, "group set access --prefix 10.66.128.0/23", "trust renew"
    codes = await operator.in_children("killed", *commands, "invite a")
    assert set(codes) == {0, -signal.SIGKILL}
    assert codes.count(-signal.SIGKILL) > 30
    assert "10.66.128.0/23" in operator.prefixes("access")
    outcome = await operator.run("trust renew")
    assert (outcome["invited"], outcome["taken_back"]) == (["a"], [])
