"""Record the files of this release in ``tests/formats/MAJOR.MINOR``. README.md has the command.

The programs write them in a lab. A small cluster takes no snapshot by itself, so this script asks
the engines for one; the etcd engine gets the rows of the lab's log.
"""

import asyncio
import json
import os
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from formats import stored
from support.builders import etcd_cluster, raft_cluster
from support.waiting import eventually
from wgmap import __version__
from wgmap.cli.api_client import Client
from wgmap.protocol import shared_gateways
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.faults import processes
from wgmap_chaos.lab import removal, shell
from wgmap_chaos.lab.etcd.cluster import PREFIX, EtcdCluster
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import GroupOptions
from wgmap_chaos.lab.waiting import Deadline
from wgmap_cluster.config import EtcdSection
from wgmap_cluster.log.etcd import oneshot
from wgmap_cluster.log.raft.directory import replay
from wgmap_cluster.state import entries
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import pack

HOST_NAME = "example"
TIMEOUT_S = 120.0
POLICY = '[rules.web]\nfrom = ["*"]\nto = ["web"]\nports = ["tcp/443"]\n'
# Arguments of wgmap. {key} is a new public key each time.
BEFORE_SNAPSHOT = """
server remove ms2
gateway add edge --address=192.0.2.200 --key={key}
gateway add spare --address=192.0.2.201 --key={key}
gateway delete spare --yes
tenant add acme --overlay=10.20.0.0/16 --pool=10.20.0.0/24 --domain=acme.example --description=Café
peer add shop --tenant=acme --prefix=10.20.0.1/32 --control-key={key} --tag=web
peer add stolen --tenant=acme --prefix=10.20.0.2/32 --control-key={key}
peer revoke stolen --tenant=acme --yes
device add phone --tenant=acme --key={key}
tenant set acme --users=acme-org --unlock-for=8h
device add notebook --tenant=acme --key={key} --owner=ada@acme.example --until=2099-01-15 --mtu=1400
device unlock notebook --tenant=acme --address=203.0.113.7
policy apply {policy} --tenant=acme --yes
tenant add former --overlay=10.30.0.0/16 --pool=10.30.0.0/24
device add tablet --tenant=former --key={key}
peer delete tablet --tenant=former --yes
tenant set former --gateway=none
gateway set edge --max-tenants=5000
tenant add hosted --overlay=10.40.0.0/16 --pool=10.40.0.0/24
gateway place edge --tenant=hosted
group add vrf --tenant=hosted --prefix=10.40.1.1/32 --route=10.40.50.0/24
token create former --role=read
token create edge-1 --role=gateway --gateway=edge --seat=1
"""
AFTER_SNAPSHOT = """
peer set shop --tenant=acme --route=10.20.50.0/24
peer suspend phone --tenant=acme
token revoke former
tenant suspend former
tenant delete former --with-peers --yes
tenant add unpaid
tenant suspend unpaid
"""


def wgmap(lab: Lab, line: str) -> str:
    """Run ``wgmap`` without the signing key, and return its output."""
    line = line.format(key=PrivateKey.generate().public, policy=lab.directory / "policy.toml")
    return shell.run([shell.program("wgmap"), f"--socket={lab.paths.socket('ms1')}", *line.split()])


def stop(pid: int | None) -> None:
    """Stop a daemon gracefully."""
    assert pid is not None
    processes.send([pid], signal.SIGTERM)
    Deadline(TIMEOUT_S).wait(lambda: not removal.alive(pid), lambda: f"process {pid} ends")


def record_agent(lab: Lab, out: Path) -> None:
    """Copy the files of a1, which has a renewed certificate, and uses a2 as its exit."""
    host, peer, _ = lab.file.agents
    lab.wgmap("peer", "revoke", "a3", "--yes")
    lab.wgmap("trust", "renew")
    lab.settle()
    assert lab.ping(host, peer) is not None
    agent = shell.program("wgmap-agent"), f"--socket={host.socket}"
    lab.run(host.netns, *agent, "exit-node", "use", "a2")
    lab.settle()
    stop(host.pids["agent"])
    shutil.copytree(host.state_dir, out / "agent", ignore=shutil.ignore_patterns("invitation"))


def record_invitations(lab: Lab, out: Path) -> None:
    """Write an open invitation of each kind, and withdraw a further one."""
    withdrawn = json.loads(wgmap(lab, "invite mistake --tenant=acme --json"))
    wgmap(lab, f"invitation withdraw {withdrawn['id']}")
    (out / "plain.invitation").write_text(wgmap(lab, "invite branch --tenant=acme"))
    (out / "signed.invitation").write_text(lab.wgmap("invite", "laptop"))
    (out / "server.invitation").write_text(wgmap(lab, "server invite ms3"))


def report_seat(lab: Lab) -> None:
    """Report some traffic, as a machine of the shared gateway does."""
    version = {shared_gateways.VERSION_HEADER: str(shared_gateways.MACHINE_VERSION)}
    client = Client(lab.paths.socket("ms1"), headers=version)
    tenants = client.get(shared_gateways.tenants_path("edge", 1))["tenants"]
    traffic = {"epoch": "0123456789abcdef", "gateway_in": 1000, "gateway_out": 2000}
    report = {
        "counters": {tenant["id"]: traffic for tenant in tenants},
        "slots": [*(tenant["slot"] for tenant in tenants), shared_gateways.SLOTS - 1],
    }
    client.change("POST", shared_gateways.seat_path("edge", 1), report)
    Deadline(TIMEOUT_S).wait(lambda: read_state(lab).state.usage, lambda: "the usage is stored")


def read_state(lab: Lab) -> Machine:
    """Return the state on the server's disk."""
    machine = Machine()
    replay(lab.paths.state("ms1"), machine)
    return machine


async def take_snapshot(directory: Path) -> None:
    """Let the embedded engine write a snapshot into the directory of a stopped server."""
    members = raft_cluster.loopback_members(1)
    log = raft_cluster.PatientLog("ms1", members, directory, Machine(), alone=True)
    await log.start()
    await eventually(log.read_barrier)
    log.take_snapshot()
    await eventually(lambda: log.stats().get("snapshots_written"))
    await log.stop()


def record_lab(lab: Lab, out: Path) -> None:
    """Operate a cluster, and copy its files."""
    record_agent(lab, out)
    (lab.directory / "policy.toml").write_text(POLICY)
    for line in BEFORE_SNAPSHOT.strip().splitlines():
        wgmap(lab, line)
    (out / "token").write_text(wgmap(lab, "token create portal --role=operate --tenant=acme"))
    record_invitations(lab, out)
    report_seat(lab)
    stop(lab.role_pid("ms1", "supervisor"))
    asyncio.run(take_snapshot(lab.paths.state("ms1")))
    lab.start_servers("ms1")
    for line in AFTER_SNAPSHOT.strip().splitlines():
        wgmap(lab, line)
    recipient = keyfile.load_or_create(lab.directory / "backup.key").public
    wgmap(lab, f"backup {lab.directory}/plain.backup")
    wgmap(lab, f"backup {lab.directory}/encrypted.backup --encrypt-to={recipient}")
    stop(lab.role_pid("ms1", "supervisor"))
    for name in ("backup.key", "plain.backup", "encrypted.backup"):
        shutil.copy(lab.directory / name, out)
    unwanted = shutil.ignore_patterns("lock", "backups", "*.sock", "*.log")
    shutil.copytree(lab.paths.state("ms1"), out / "server", ignore=unwanted)
    shutil.copytree(lab.paths.signer, out / "signer")
    rows = stored.describe(read_state(lab).state)
    (out / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def renumbered_entries(state_dir: Path) -> Iterator[bytes]:
    """Yield a server's accepted log entries, with their bases renumbered for a log without gaps."""
    machine = Machine()
    accepted = [data for index, data in stored.entries_in(state_dir) if machine.apply(index, data)]
    for base, data in enumerate(accepted):
        entry = entries.decode(data)
        yield entries.encode(entry.version, base, entry.decider, pack(entry.rows, len(data)))


async def fill_etcd(etcd: EtcdCluster, out: Path) -> None:
    """Write the server's rows through the etcd engine, with an early snapshot."""
    first, *others = renumbered_entries(out / "server")
    cluster_id = stored.cluster_id(out)
    settings = EtcdSection.model_validate(etcd.settings())
    await oneshot.write_first_entry(settings, cluster_id, first)
    roster = etcd_cluster.ListRoster("ms1", ["ms1"], cluster_id)
    log = etcd_cluster.PatientLog(roster, settings, out / "etcd", Machine(), on_fatal=print)
    await log.start()
    assert await log.take_snapshot()
    for entry in others:
        assert (await log.propose(entry)).result
    await log.stop()


def record_etcd(etcd: EtcdCluster, out: Path) -> None:
    """Write the keys of a cluster on etcd, and a server's position in them."""
    (out / "etcd").mkdir()
    asyncio.run(fill_etcd(etcd, out))
    pairs = json.loads(etcd.ctl("get", "--prefix", PREFIX, "--write-out=json"))["kvs"]
    (out / "etcd/keys.jsonl").write_text("".join(f"{json.dumps(pair)}\n" for pair in pairs))


def main() -> None:
    """Replace the files of this release."""
    if socket.gethostname() != HOST_NAME:  # A host that joins writes its name into the log.
        rename = "sh", "-c", f'hostname {HOST_NAME} && exec "$@"', "sh"
        os.execvp("unshare", ["unshare", "--uts", *rename, *sys.orig_argv])
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        out = work / "out"
        out.mkdir()
        group = GroupOptions("access", ("a2",), devices=1, is_exit=True)
        with Lab(work / "lab", servers=2, agents=3, group=group, is_signed=True) as lab:
            record_lab(lab, out)
        with EtcdCluster.on_loopback(work / "etcd", members=1) as etcd:
            record_etcd(etcd, out)
        for path in filter(Path.is_file, out.rglob("*")):
            assert bytes(work) not in path.read_bytes(), f"{path} has a path of this machine"
            path.chmod(0o644)
        for path in filter(Path.is_dir, out.rglob("*")):
            path.chmod(0o755)
        target = Path(__file__).with_name(".".join(__version__.split(".")[:2]))
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(out, target)


if __name__ == "__main__":
    main()
