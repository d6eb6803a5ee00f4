"""Today's code reads the files of every release, and they mean what they meant.

If a test here fails, an upgrade would lose data. Change the code, and not the files (README.md).
"""

import asyncio
import json
import shutil
from contextlib import closing
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aetcd import rpc
from google.protobuf import json_format

from formats import stored
from support.builders.proofs import admit
from support.builders.state_machine import ORIGIN, Driver
from wgmap import __version__
from wgmap.errors import ConfigError
from wgmap.protocol import joining, trust
from wgmap_agent import config
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.types import ExitChoice
from wgmap_agent.host import store
from wgmap_chaos.lab.etcd.cluster import PREFIX
from wgmap_cluster.admin import backup, tokens
from wgmap_cluster.cli import backup_file, stopped_server
from wgmap_cluster.log.etcd import position
from wgmap_cluster.log.etcd.keys import Keys
from wgmap_cluster.log.etcd.watcher import Watcher
from wgmap_cluster.log.raft.directory import check_state, replay
from wgmap_cluster.membership import membership_file
from wgmap_cluster.policy.rules import Document
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.signing import directory
from wgmap_cluster.state import commands, policies, rows, rules
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.state import State
from wgmap_cluster.supervisor import supervisor

HERE = Path(__file__).parent
RELEASES = sorted(path.name for path in HERE.glob("[0-9]*"))
DIGESTS = {  # of the recorded states, as the releases themselves report them
    "0.3": "d8faa809afbade380ff90b4f09ed438429fa893f594f1f001fc39ab38b3255d6",
    "0.4": "515961c15f6bc192e4a832acd0d38b3630e45024aa865c55b6835d9d5dcb83d7",
}


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Copy the files of a release, with the private modes that git does not keep."""
    shutil.copytree(HERE / request.param, tmp_path, dirs_exist_ok=True)
    for path in tmp_path.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return tmp_path


@pytest.fixture
def state(release: Path) -> State:
    machine = Machine()
    replay(release / "server", machine)
    return machine.state


def json_lines(path: Path) -> list[Any]:
    return list(map(json.loads, path.read_text().splitlines()))


def assert_kept(old: Any, new: Any, place: str) -> None:
    """Assert that a new JSON value keeps all fields of the recorded one; it may have more."""
    if isinstance(old, dict):
        for name in old:
            assert_kept(old[name], new[name], f"{place}.{name}")
    elif isinstance(old, list):
        assert len(new) == len(old), place
        for index, item in enumerate(old):
            assert_kept(item, new[index], f"{place}[{index}]")
    else:
        assert new == old, place


def assert_recorded_rows(release: Path, state: State) -> None:
    assert_kept(json_lines(release / "rows.jsonl"), stored.describe(state), "rows")


def tenant(state: State, name: str) -> rows.Tenant:
    row = state.tenant_named(name)
    assert row is not None
    return row


def peer(state: State, name: str, tenant_name: str = "default") -> rows.Peer:
    row = state.peer(name, tenant(state, tenant_name).number)
    assert row is not None
    return row


def assert_customers(release: Path, state: State) -> None:
    """Check the effects of the operator's commands in ``record.py``."""
    acme = tenant(state, "acme")
    assert (acme.domain, acme.description) == ("acme.example", "Café")
    assert tenant(state, "unpaid").suspended
    assert state.tenant_named("former") is None
    shop = peer(state, "shop", "acme")
    assert set(map(text, shop.spec.prefixes)) == {"10.20.0.1/32", "10.20.50.0/24"}
    assert peer(state, "stolen", "acme").control_key in state.barred
    assert peer(state, "phone", "acme").suspended
    assert state.usage[acme.number].totals == rows.Traffic(gateway_in=1000, gateway_out=2000)

    token = tokens.find(state.tokens, (release / "token").read_text().strip())
    assert token is not None
    assert (token.role, token.tenant) == (rows.Role.OPERATE, acme.number)

    content = policies.content(state, acme.number, state.policies[acme.number].digest)
    [rule] = Document.decode(content).rule_set.rules
    parts = *rule.sources, *rule.destinations, *rule.services
    assert list(map(str, parts)) == ["*", "web", "tcp/443"]


def test_this_release_is_recorded_with_every_kind_of_row() -> None:
    folder = HERE / ".".join(__version__.split(".")[:2])
    recorded = {row["table"] for row in json_lines(folder / "rows.jsonl")}
    assert recorded == {table.__name__ for table in rows.TABLES}


@pytest.mark.parametrize("release", ["0.4"], indirect=True)
def test_release_0_4_is_recorded_with_its_new_fields_in_use(state: State) -> None:
    assert state.cluster.is_extended
    assert state.gateways["edge"].max_tenants == 5000
    assert 4999 in state.seats[1, b"edge"].occupied()
    assert list(map(text, peer(state, "vrf", "hosted").spec.group_routes)) == ["10.40.50.0/24"]


@pytest.mark.parametrize("release", ["0.5"], indirect=True)
def test_release_0_5_is_recorded_with_its_new_fields_in_use(state: State) -> None:
    acme, device = tenant(state, "acme"), peer(state, "notebook", "acme")
    assert (acme.users, acme.unlock_s) == ("acme-org", 8 * 3600)
    assert (device.spec.owner, device.spec.file.mtu) == ("ada@acme.example", 1400)
    assert 0 < device.earliest_sign_in < device.unlock.until < device.spec.until


def test_a_snapshot_and_the_log_after_it_give_the_same_state(release: Path, state: State) -> None:
    report = check_state(release / "server")
    assert 0 < report.snapshot_index < report.last_index
    assert report.members == ("ms1",)
    assert_recorded_rows(release, state)
    assert_customers(release, state)


@pytest.mark.parametrize("name", DIGESTS)
def test_a_state_has_the_digest_that_its_release_reports(name: str, tmp_path: Path) -> None:
    """Otherwise the servers of a cluster would seem to disagree during its upgrade."""
    machine = Machine()
    replay(shutil.copytree(HERE / name / "server", tmp_path / "server"), machine)
    assert digest(machine.copies()).hex() == DIGESTS[name]


def test_the_state_is_read_without_any_rule(release: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "RULES", {})
    machine = Machine()
    replay(release / "server", machine)
    assert_recorded_rows(release, machine.state)


def test_the_files_of_an_earlier_format_are_refused_untouched(release: Path) -> None:
    """Release 0.2 named no format in its membership, and its log had format 1."""
    server = release / "server"
    membership = json.loads((server / membership_file.NAME).read_text())
    del membership["format"]
    (server / membership_file.NAME).write_text(json.dumps(membership))
    wal = server / "raft.wal"
    wal.write_bytes(b"wgmapwal\x01" + wal.read_bytes()[9:])
    settings = release / "server.toml"
    settings.write_text(f'[server]\nname = "ms1"\nstate_dir = "{server}"\n')
    before = {path: path.read_bytes() for path in server.iterdir()}
    with pytest.raises(ConfigError, match="the data of an earlier release"):
        supervisor.run(settings)
    with pytest.raises(ConfigError, match="use the release that wrote it"):
        stopped_server.read(server)
    assert {path: path.read_bytes() for path in server.iterdir()} == before


def test_a_server_keeps_its_cluster_and_its_keys(release: Path, state: State) -> None:
    own = state.servers["ms1"]
    membership = membership_file.find(release / "server")
    assert membership is not None
    assert (membership.cluster_id, membership.servers) == (state.cluster.id, (own,))
    assert tuple(state_dir.make_keys(release / "server")) == (own.control_key, own.mesh_key)


def key_value(pair: dict[str, Any]) -> rpc.KeyValue:
    """Parse a recorded key. protobuf's URL-safe decoder warns of standard Base64 on Python 3.15."""
    url_safe = str.maketrans("+/", "-_")
    encoded = {name: pair[name].translate(url_safe) for name in pair.keys() & {"key", "value"}}
    return json_format.ParseDict(pair | encoded, rpc.KeyValue())


class RecordedEtcd:
    """A client of etcd that answers reads from recorded keys."""

    def __init__(self, path: Path) -> None:
        self._pairs = [key_value(pair) for pair in json_lines(path)]

    async def transact(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        response = rpc.TxnResponse()
        for operation in request.success:
            assert operation.HasField("request_range"), f"the server reports a loss: {operation}"
            wanted = operation.request_range
            end = wanted.range_end or wanted.key + b"\0"
            response.responses.add().response_range.kvs.extend(
                pair
                for pair in self._pairs
                if wanted.key <= pair.key < end and pair.mod_revision >= wanted.min_mod_revision
            )
        return response

    read_part = transact


def test_the_entries_in_etcd_give_the_same_state(release: Path) -> None:
    """The snapshot has only the first entry."""
    client: Any = RecordedEtcd(release / "etcd/keys.jsonl")
    machine = Machine()
    listener = Mock(is_removed=lambda: True)  # The follower then ends before it watches.
    follower = Watcher(client, Keys(PREFIX, stored.cluster_id(release)), machine, listener)
    saved = position.load(release / "etcd")
    asyncio.run(follower.run(saved))
    assert follower.counters["snapshots_installed"] == 1
    assert follower.position == saved
    assert_recorded_rows(release, machine.state)


def restored(opened: backup_file.Opened) -> State:
    """Restore a backup into a new cluster."""
    converter = backup.RowConverter(0.0, ())
    frames = [frame for frame in backup.read(opened.chunks) if isinstance(frame, backup.Rows)]
    converted = converter.convert(row for frame in frames for row in frame.rows())
    chunks = list(rows.pack(converted, backup.ROWS_BYTES))
    chunks += rows.pack(converter.finish(), backup.ROWS_BYTES)
    new = Driver()
    identity = b"d" * 32
    new.done(commands.RestoreBegin(identity, new.machine.state.cluster.control_prefix, ORIGIN))
    for number, chunk in enumerate(chunks, 1):
        new.done(commands.RestoreRows(identity, number, chunk))
    new.done(commands.RestoreEnd(identity, len(chunks), "", ORIGIN))
    return new.machine.state


def test_a_plain_backup_is_restored(release: Path, state: State) -> None:
    opened = backup_file.open_source(release / "plain.backup", None)
    assert (opened.head.cluster_id, opened.head.server) == (state.cluster.id, "ms1")
    assert_customers(release, restored(opened))


def test_an_encrypted_backup_is_restored_with_its_keys(release: Path) -> None:
    path = release / "encrypted.backup"
    opened = backup_file.open_source(path, release / "backup.key")
    assert_customers(release, restored(opened))
    backup_file.extract_keys(path, opened, release / "keys")
    assert state_dir.make_keys(release / "keys/ms1") == state_dir.make_keys(release / "server")


def test_an_agent_keeps_its_identity(release: Path, state: State) -> None:
    path = release / "agent.toml"
    path.write_text(f'[agent]\nstate_dir = "{release}/agent"\n')
    settings = config.load(path)
    assert (settings.agent.name, settings.agent.signed) == ("a1", True)
    assert list(map(str, settings.agent.prefixes)) == ["10.66.1.1/32", "fd66::1/128"]
    assert settings.server[0].control_key == state.servers["ms1"].control_key


def test_an_agent_keeps_its_keys_its_peers_and_its_exit(release: Path, state: State) -> None:
    own = peer(state, "a1")
    other = peer(state, "a2")
    with closing(store.Store(release / "agent", Problems())) as files:
        assert files.control_key().public == own.control_key
        assert files.data_key().public == state.registrations[own.number].data_key
        assert files.exit_choice() == ExitChoice("a2", ip_address("10.66.2.1"))
        saved = files.load(f"{files.control_key().public} {own.tenant}")
    assert saved.revoked == (peer(state, "a3").id,)
    [known] = saved.peers
    assert (known.peer_id, known.key) == (other.id, state.registrations[other.number].data_key)
    assert known.certified is not None
    assert ip_network("10.66.2.1/32") in known.certified.networks

    # The reader skips a field whose name it does not know, so all fields are compared.
    written = json.loads((release / "agent/state.json").read_text())
    del written["owner"]
    assert_kept(written, store._to_json(saved), "state.json")


def test_a_signed_agent_gives_and_accepts_the_same_proofs(release: Path, state: State) -> None:
    judge = store.load_trust(release / "agent", is_required=True)
    assert judge is not None
    own = state.registrations[peer(state, "a1").number]
    other = state.registrations[peer(state, "a2").number]
    assert judge.prove(own.data_key) == state.proof(own.peer)
    assert admit(judge, state.proof(other.peer), other.data_key).certificate.name == "a2"


@pytest.mark.parametrize(
    ("kind", "name"), [("plain", "branch"), ("signed", "laptop"), ("server", "ms3")]
)
def test_an_invitation_opens_its_tunnels(release: Path, state: State, kind: str, name: str) -> None:
    invitation = joining.read((release / f"{kind}.invitation").read_text())
    [row] = (row for row in state.invitations.values() if row.name == name)
    assert tuple(key.public for key in invitation.private_keys()) == row.keys
    [server] = invitation.servers
    assert server.key == state.servers["ms1"].control_key
    assert str(server.endpoints[0]) == "192.0.2.1:51822"
    assert invitation.control_address(server).packed == state.servers["ms1"].control_address
    assert invitation.server == (name if kind == "server" else "")
    assert (invitation.credentials is not None) == (kind == "signed")
    if invitation.credentials:
        assert trust.Trust(invitation.credentials, bytes(32)).own.certificate.name == name


def test_a_signing_directory_renews_a_host(release: Path, state: State) -> None:
    with directory.opened(release / "signer") as signer:
        entries = {entry.name: entry for entry in signer.ledger.entries()}
        assert entries.keys() == {"access", "a1", "a2", "d1", "laptop"}
        assert entries["laptop"].invited_until
        assert signer.members(entries["access"]) == [entries["a2"]]
        device = entries["d1"].certificate
        assert device == signer.read(peer(state, "d1").spec.certificate)
        assert (device.kind, device.serial) == (
            trust.CertificateKind.DEVICE,
            entries["d1"].delivered,
        )
        assert "d1" in {claim.name for claim in signer.ledger.claims(device.prefixes[0])}
        renewed = signer.renew("a1", now=0)
    judge = store.load_trust(release / "agent", is_required=True)
    assert judge is not None
    assert judge.take(renewed.data)
    assert list(map(text, judge.own.certificate.prefixes)) == ["10.66.1.1/32", "fd66::1/128"]
    assert list(map(text, judge.own.certificate.overlay)) == ["10.66.0.0/16", "fd66::/64"]
