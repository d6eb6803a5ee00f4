"""`wgmap` for an ISP: tenants, tokens, `--server`, confirmation prompts and error messages."""

import asyncio
import io
import json
import math
import re
import shlex
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from support.builders import state_machine, tls
from support.builders.admin_cluster import STALENESS_S, Cluster, Ended, config, serving, wgmap
from support.builders.tls_api import Opened, issue, opening, section
from support.fakes.cluster_log import ClusterLog
from support.ports import free_port
from support.waiting import eventually
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api import tenants
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.state.commands import DeleteTenant, RecordReports, SuspendTenant
from wgmap_cluster.state.rows import HostReport, Role

KEY = str(PublicKey(state_machine.key(9)))
NOBODY = "https://127.0.0.1:1"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.1/32"))
        yield cluster


@pytest.fixture
async def opened(tmp_path: Path) -> AsyncIterator[Opened]:
    async with opening(tmp_path) as made:
        await made.cluster.apply(state_machine.enrol("a1", 1, "10.66.1.1/32"))
        yield made


async def remote(directory: Path, token: str, servers: str, command: str) -> Ended:
    """Run a command over TLS, and trust the certificate in ``directory``."""
    options = "--server", servers, "--ca", str(directory / "tls.crt")
    return await wgmap(None, *options, *command.split(), WGMAP_TOKEN=token)


async def test_a_tenants_whole_lifecycle_works_over_the_remote_api(
    opened: Opened, tmp_path: Path
) -> None:
    async def run(token: str, command: str) -> str:
        ended = await remote(tmp_path, token, opened.url, command)
        assert ended.code == 0, (command, ended.err)
        return ended.out

    admin = opened.tokens["admin"]
    await run(admin, "tenant add acme --overlay 10.66.0.0/16 --pool 10.66.0.0/24 --max-peers 5")
    token = (await run(admin, "token create crm --role operate --tenant acme --valid 2d")).strip()
    assert re.search(r"crm +operate +acme +2", await run(admin, "token list"))
    await run(token, f"peer add a1 --prefix 10.66.1.1/32 --control-key {KEY} --tag gold")
    assert "give --tenant" in (await remote(tmp_path, admin, opened.url, "peer show a1")).err
    await run(token, "peer suspend a1")
    _, row = (await run(token, "peer list --tag gold --search A")).splitlines()
    assert row.split()[:3] == ["a1", "acme", "suspended"]
    assert "acme" in await run(token, "peer show 10.66.1.1")
    trace = await remote(tmp_path, token, opened.url, "trace a1 --from a1")
    assert "STOP enrolled: a1 is suspended" in trace.out
    assert "one tenant" in (await remote(tmp_path, token, opened.url, "status")).err
    for command in ("peer resume a1", "invite --ephemeral --valid 1m", "peer delete a1"):
        await run(token, command)
    await run(admin, "token revoke crm")
    await run(admin, "tenant delete acme")
    state = opened.cluster.machine.state
    assert (list(state.peers), state.tenants, state.invitations) == ([1], {}, {})


async def test_pagination_does_not_skip_peers_with_the_same_name_in_later_tenants(
    cluster: Cluster,
) -> None:
    await cluster.set_tenant(7)
    await cluster.apply(state_machine.enrol("a1", 2, "10.66.1.1/32", tenant=7))
    first = await wgmap(cluster, "peer", "list", "--limit", "1")
    [cursor] = re.findall(r"--after (\S+), a filter", first.err)
    second = await wgmap(cluster, "peer", "list", "--after", cursor, "--json")
    assert [peer["tenant"] for peer in json.loads(second.out)] == ["t7"]


async def test_an_instance_id_can_be_chosen_but_cannot_replace_a_tenants_name(
    cluster: Cluster,
) -> None:
    for _ in range(2):
        assert (await wgmap(cluster, "tenant", "add", "acme", "--instance-id", "7")).code == 0
    assert re.search(r"instance ID:? +7\n", (await wgmap(cluster, "tenant", "show", "acme")).out)
    for command, reason in {
        "tenant show 7": "no tenant 7",
        "tenant set 8 --max-peers 1": "no tenant 8",
        "peer list --tenant 0": "no tenant 0",
        "tenant add blue --instance-id 7": "tenant acme has the instance ID 7",
        "tenant add acme --instance-id 8": "exists, with the instance ID 7",
    }.items():
        assert reason in (await wgmap(cluster, *command.split())).err


async def test_the_audit_trail_keeps_the_name_of_a_deleted_tenant(cluster: Cluster) -> None:
    for command in ("add acme --instance-id 7", "delete acme --yes", "add blue --instance-id 7"):
        await wgmap(cluster, "tenant", *command.split())
    rows = json.loads((await wgmap(cluster, "audit", "--json")).out)
    assert [row["tenant"] for row in rows[-3:]] == ["acme", "acme", "blue"]


async def test_a_request_fails_over_to_the_first_server_that_can_serve_it(
    opened: Opened, tmp_path: Path
) -> None:
    """The second server has the same state, but its answers from the log get lost."""
    cluster = opened.cluster
    log = ClusterLog(cluster.machine)
    log.entries = cluster.log.entries
    log.loses_answers = True
    api = AdminApi(config("ms2", STALENESS_S), cluster.machine, log, log, cluster.note)
    port = free_port()
    files = tls.Files(tmp_path / "tls.crt", tmp_path / "tls.key")
    failing = AdminServer(api, tmp_path / "ms2.sock", section(files, port))
    await failing.start()
    token = opened.tokens["operate"]
    bad = f"{NOBODY},https://127.0.0.1:{port}"
    try:
        changed = await remote(tmp_path, token, f"{bad},{opened.url}", "peer set a1 --limit 3")
        failed = await remote(tmp_path, token, bad, "peer set a1 --limit 4")
        deleted = await remote(tmp_path, token, f"{bad},{opened.url}", "peer delete a1")
    finally:
        await failing.stop()
    assert (changed.code, failed.code, deleted.code) == (0, 1, 1)
    assert re.search(f"may yet take effect.*{NOBODY}: Connection refused", failed.err)
    assert "no peer named 'a1'; but this was a repetition" in deleted.err
    assert not cluster.machine.state.peers


async def test_errors_of_remote_api_calls_include_advice(opened: Opened, tmp_path: Path) -> None:
    url = opened.url
    good = opened.tokens["read"]
    trust = f"--ca {tmp_path}/tls.crt"
    for options, token, code, advice in (
        (f"--server {url} {trust}", "", 2, "needs a token in $WGMAP_TOKEN"),
        (f"--server {url} {trust}", good + "x", 1, "$WGMAP_TOKEN is refused"),
        (f"--server {url}", good, 1, "--ca FILE"),
        (f"--server {url} --ca {tmp_path}/tls.key", good, 2, "not a certificate"),
        (f"--server {url} --ca {tmp_path}/none", good, 2, "No such file"),
        (f"--server {NOBODY} {trust}", good, 1, "admin.listen"),
        (f"--server http://127.0.0.1:{opened.port}", good, 2, "must be https://HOST:PORT"),
        ("--server https://ms1:port", good, 2, "must be https://HOST:PORT"),
        (f"--server {url} --socket x", good, 2, "not both"),
    ):
        ended = await wgmap(None, *options.split(), "peer", "list", WGMAP_TOKEN=token)
        assert (ended.code, ended.out, ended.err.count("\n")) == (code, "", 1), options
        assert advice in ended.err
        assert good not in ended.err
    assert "in a browser, open" in (await remote(tmp_path, good, url, "ui")).err
    variables = {"WGMAP_SERVER": url, "WGMAP_CA": f"{tmp_path}/tls.crt", "WGMAP_TOKEN": good}
    assert (await wgmap(None, "peer", "list", **variables)).code == 0


class Keyboard(io.StringIO):
    """A fake standard input that acts as a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("command", ["peer delete a1", "peer revoke a1", "tenant delete t7"])
@pytest.mark.parametrize(
    ("stdin", "typed", "option", "is_asked", "is_done"),
    [
        (Keyboard, "y\n", "", True, True),
        (Keyboard, "\n", "", True, False),
        (Keyboard, "n\n", "--yes", False, True),
        (io.StringIO, "n\n", "", False, True),
        (None, "", "", False, True),  # It is closed.
    ],
)
async def test_an_irreversible_change_prompts_for_confirmation_only_on_a_terminal(
    cluster: Cluster,
    command: str,
    stdin: type[io.StringIO] | None,
    typed: str,
    option: str,
    *,
    is_asked: bool,
    is_done: bool,
) -> None:
    await cluster.set_tenant(7)
    before = cluster.machine.copies()
    with patch("sys.stdin", stdin(typed) if stdin else None):
        ended = await wgmap(cluster, *command.split(), *option.split())
    assert ("[y/N]" in ended.err, ended.code) == (is_asked, 0 if is_done else 1)
    assert (cluster.machine.copies() != before) == is_done


ERRORS = {
    f"peer add b1 --control-key {KEY}": "--prefix: is required",
    "peer add b1 --prefix 10.66.2.0/24": "wgmap: give either --control-key or --control-address",
    f"peer add b1 --prefix 10.66.2.1/24 --control-key {KEY}": "wgmap: --prefix: ",
    f"peer add 'b 1' --prefix 10.66.2.0/24 --control-key {KEY}": "NAME: must be 1 to 63 letters",
    "peer set a1 --lisp-auth md5": "--lisp-auth: must be 'sha256' or 'sha1'",
    "peer set a1 --move-to 'a b'": "--move-to: ",
    "peer set a1" + " --prefix 10.66.1.1" * 65: "--prefix: must have at most 64",
    "peer list --tag 'a b'": "--tag: ",
    "invite --valid 400d": "--valid: must be between 1 s and 366 d",
    "invite --valid soon": "such as 90s",
    "invite --uses 0": "--uses: must be",
    "invite 'a b'": "{host}",
    "tenant add A": "NAME: ",
    "tenant add acme --domain A_B": "--domain: must be a DNS name",
    "tenant add acme --max-peers -1": "--max-peers: must be",
    "tenant add acme --pool 10.0.0.0/24": "outside the overlay; add it with --overlay",
    "token create a.b --role read": "NAME: ",
    "audit --since soon": "yesterday",
}


async def test_validation_errors_name_cli_options_and_contain_no_pydantic_wording(
    cluster: Cluster,
) -> None:
    for command, text in ERRORS.items():
        ended = await wgmap(cluster, *shlex.split(command))
        assert (ended.code, text in ended.err) == (2, True), (command, ended.err)
        foreign = "should|Field|Input|pattern|validation|the body|[a-z]_[a-z]"
        assert not re.search(foreign, ended.err.replace(KEY, "")), ended.err


async def add_acme(cluster: Cluster, hosts: int = 1) -> None:
    """Add tenant 7 with the registered hosts h2, h3 and so on."""
    await cluster.set_tenant(7, name="acme")
    for number in range(2, 2 + hosts):
        address = f"10.66.1.{number}/32"
        await cluster.apply(state_machine.enrol(f"h{number}", number, address, tenant=7))
        await cluster.apply(state_machine.register(number, 1, address, tenant=TenantId(7)))


async def test_a_tenant_sees_a_suspension_and_cannot_undo_it(opened: Opened) -> None:
    cluster = opened.cluster
    await add_acme(cluster)
    token = await issue(cluster, "acme", Role.ADMIN, TenantId(7))
    assert (await opened.ask("GET", "/v1/fleet", token))[1]["suspended"] == 0
    result = json.loads((await wgmap(cluster, "--json", "tenant", "suspend", "acme")).out)
    assert (result["changed"], result["confirmed"]) == (True, ["ms1", "ms2", "ms3"])
    assert re.search(r"acme .* suspended", (await wgmap(cluster, "tenant", "list")).out)
    assert (await opened.ask("GET", "/v1/tenants/acme", token))[1]["state"] == "suspended"
    assert (await opened.ask("GET", "/v1/fleet", token))[1]["suspended"] == 1
    _, refusal = await opened.ask("POST", "/v1/tenants/acme/resume", token, json={})
    assert refusal["detail"].startswith("only the cluster's operators can do this, so ask your")
    for path in ("/v1/tenants/acme/resume", "/v1/peers/h2/revoke"):
        assert (await opened.ask("POST", path, token, json={}))[0] == 403

    await wgmap(cluster, "peer", "suspend", "h2")
    assert "acme is resumed" in (await wgmap(cluster, "tenant", "resume", "acme")).out
    assert (await opened.ask("GET", "/v1/peers/h2", token))[1]["locked"]
    assert (await opened.ask("POST", "/v1/peers/h2/resume", token, json={}))[0] == 403


async def test_hosts_are_deleted_only_after_they_have_closed_their_tunnels(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenants, "IDLE_WAIT_S", math.inf)
    await add_acme(cluster)
    state = cluster.machine.state
    deletion = asyncio.create_task(
        cluster.api.tenants.delete_tenant(7, state_machine.ORIGIN, with_peers=True)
    )
    await eventually(lambda: state.is_suspended(TenantId(7)))
    report = HostReport(
        "1", (), assignment(state.peers[PeerNumber(2)], state).digest(), "", TenantId(7)
    )
    await cluster.apply(RecordReports(((state.peers[PeerNumber(2)].control_address, report),)))
    assert (await deletion)["unconfirmed_hosts"] == 0
    assert (state.tenant(TenantId(7)), list(state.peers)) == (None, [1])


async def test_an_interrupted_deletion_is_finished_although_hosts_are_silent(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenants, "IDLE_WAIT_S", 0.0)
    await add_acme(cluster, hosts=3)
    await cluster.apply(SuspendTenant(TenantId(7), True, state_machine.ORIGIN))
    await cluster.apply(
        DeleteTenant(TenantId(7), state_machine.ORIGIN, with_peers=True, max_rows=1)
    )
    assert re.search(r"acme .* deleting", (await wgmap(cluster, "tenant", "list")).out)
    monkeypatch.setattr(tenants, "DeleteTenant", partial(DeleteTenant, max_rows=1))
    ended = await wgmap(cluster, "tenant", "delete", "acme", "--with-peers", "--yes")
    assert (ended.code, list(cluster.machine.state.peers)) == (0, [1])
    assert "2 of its hosts did not answer" in ended.err
