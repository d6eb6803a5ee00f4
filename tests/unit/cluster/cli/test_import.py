"""``wgmap peer import`` with spreadsheets and hubs' files, in front of an in-memory cluster."""

import re
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from support.builders.admin_cluster import Cluster, Ended, json_of, serving, wgmap
from support.builders.state_machine import key
from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.admin.api import imports
from wgmap_cluster.state.invitations import end_reason

ROUTER, LAPTOP, BRANCH, SECRET = (str(PublicKey(key(number))) for number in range(1, 5))
CLEAN = f"""\
tenant,description,name,kind,routes,device_key
10001,Bäckerei Süd,Router Laden,site,192.168.11.0/24,{ROUTER}
10001,Bäckerei Süd,Handy Büro,,,
10002,"Bau; Straße, Hof",server,host,,
"""
GERMAN = f"""\
Kundenliste 2026;;;;;
;;;;;
Kunden-Nr.;FIRMA;Gerät;Art;LAN;Schlüssel
10001;Bäckerei Süd;Router Laden;Standort;192.168.11.0/24;{ROUTER}
;;;;;
10002;"Bau; Straße, Hof";server;Host;;
10001;Bäckerei Süd; Handy Büro ;;;
""".replace("\n", "\r\n")
HUB_KEY = PrivateKey.generate()
HUB = f"""\
[Interface]
Address = 10.8.0.1/24
ListenPort = 51820
PrivateKey = {HUB_KEY.encode()}

# Büro Süd Laptop
# PrivateKey = {HUB_KEY.encode()}
[Peer]
PublicKey = {LAPTOP}
PresharedKey = {SECRET}
AllowedIPs = 10.8.0.2/32

# [Peer]
# PublicKey = {ROUTER}
# AllowedIPs = 10.8.0.9/32

### Client branch_1
[Peer]
PublicKey = {BRANCH}
AllowedIPs = 10.8.0.3/32, 192.168.1.0/24
"""


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.sync", lambda: None)  # It would wait for the files of all other tests.
    async with serving(tmp_path / "admin.sock") as cluster:
        gateway_key = str(PrivateKey.generate().public)
        await json_of(
            cluster, "gateway", "add", "edge", "--address=192.0.2.9", "--key", gateway_key
        )
        yield cluster


def save(content: str | bytes) -> None:
    Path("list").write_bytes(content.encode() if isinstance(content, str) else content)


async def run(cluster: Cluster, content: str | bytes, *options: str) -> Ended:
    save(content)
    return await wgmap(cluster, "peer", "import", "list", *options)


def files() -> dict[str, str]:
    folder = Path("wgmap-import")
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


def mode(path: str) -> int:
    return stat.S_IMODE(Path(path).stat().st_mode)


def open_invitations(cluster: Cluster) -> list[str]:
    state = cluster.machine.state
    return [row.name for row in state.invitations.values() if not end_reason(state, row)]


async def check_result(cluster: Cluster) -> None:
    tenants = {row["name"]: row["description"] for row in await json_of(cluster, "tenant", "list")}
    assert tenants == {"default": "", "10001": "Bäckerei Süd", "10002": "Bau; Straße, Hof"}
    written = files()
    assert set(written) == {
        "10001/router-laden.conf",
        "10001/handy-buero.conf",
        "10002/server.invitation",
    }
    router = await json_of(cluster, "device", "show", "router-laden", "--tenant=10001")
    assert (router["device_key"], router["description"]) == (ROUTER, "Router Laden")
    assert "192.168.11.0/24" in router["prefixes"]
    assert written["10001/router-laden.conf"] == router["config"]
    [private] = re.findall(r"(?m)^PrivateKey = (.+)", written["10001/handy-buero.conf"])
    phone = await json_of(cluster, "device", "show", "handy-buero", "--tenant=10001")
    assert phone["device_key"] == str(PrivateKey.parse(private).public)
    assert open_invitations(cluster) == ["server"]


async def test_a_list_gives_owners_and_end_dates(cluster: Cluster) -> None:
    text = "Kunde;Gerät;Art;Besitzer;Gültig bis\n7;a;;Ada@x.example;15.01.2099\n7;b;host;;{}\n"
    assert "line 3: until: '3d' is not like" in (await run(cluster, text.format("3d"))).err
    for _ in range(2):
        ended = await run(cluster, text.format("2099-01-15"))
        assert (ended.code, "warning" in ended.err) == (0, False), ended.err
    device = await json_of(cluster, "peer", "show", "a", "--tenant=7")
    [invitation] = await json_of(cluster, "invitation", "list", "--tenant=7")
    assert (device["owner"], device["until"][:9]) == ("ada@x.example", "2099-01-1")
    assert invitation["until"] == device["until"]


async def test_a_repeated_list_names_each_end_date_that_it_does_not_apply(cluster: Cluster) -> None:
    head = "tenant,name,kind,until,\n"
    assert (await run(cluster, head + "7,a,host,,\n")).code == 0
    ended = await run(cluster, head + "7,a,host,2098-01-15,\n7,b,,2020-01-15,\n7,c,,,2099-01-15\n")
    assert ended.code == 0, ended.err
    assert "line 2: a exists: it has another end date" in ended.err
    assert re.search("end date has passed.*line 3", ended.err)
    assert "column 5, which has no title" in ended.err
    devices = await json_of(cluster, "device", "list", "--tenant=7")
    assert [device["name"] for device in devices] == ["c"]


SAVED = {
    "clean": CLEAN.encode(),
    "Excel, English": CLEAN.replace("\n", "\r\n").encode("utf-8-sig"),
    "Excel, German": GERMAN.encode("cp1252"),
    "Excel, Unicode text": re.sub(r";(?! S)", "\t", GERMAN).encode("utf-16"),
    "with a hint for Excel": f"sep=,\n{CLEAN}".encode(),
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
async def test_a_list_as_people_save_it_gives_the_clean_files_result(
    cluster: Cluster, content: bytes
) -> None:
    ended = await run(cluster, content)
    assert (ended.code, ended.err) == (0, "")
    await check_result(cluster)
    assert (mode("wgmap-import"), mode("wgmap-import/10001/handy-buero.conf")) == (0o700, 0o600)


async def test_a_dry_run_and_a_repetition_change_nothing(cluster: Cluster) -> None:
    before = cluster.machine.copies()
    assert "2 tenants, 2 devices, 1 invitations" in (await run(cluster, CLEAN, "--dry-run")).out
    assert (cluster.machine.copies(), files()) == (before, {})
    await run(cluster, CLEAN)
    before = cluster.machine.copies(), files()
    assert "0 peers enrolled, 3 were there already" in (await run(cluster, CLEAN)).out
    assert (cluster.machine.copies(), files()) == before


async def test_all_errors_are_listed_with_their_lines_and_nothing_is_imported(
    cluster: Cluster,
) -> None:
    before = cluster.machine.copies()
    wrong = (
        "10003,,a,,192.168.1.7/24,",
        "10003,,b,printer,,",
        "10003,,c,,,not-a-key",
        f"10003,,d,,,{ROUTER}",
        "10001,,HANDY-BUERO,,,",
        ",,e,,,",
        "1.23457E+11,,f,,,",
        "10003,,g,,,,,surplus",
        "10001,Another,h,,,",
        "10001,,i,,224.0.0.0/24,",
    )
    ended = await run(cluster, CLEAN + "\n".join(wrong))
    *lines, last = ended.err.splitlines()
    numbers = {int(re.match(r"wgmap: list: line (\d+): ", line)[1]) for line in lines}
    assert numbers >= set(range(5, 14)), ended.err
    assert (ended.code, last.endswith("errors; nothing was imported")) == (2, True)
    assert (cluster.machine.copies(), files()) == (before, {})


@pytest.mark.parametrize("lost", range(1, 6))
async def test_an_import_whose_answer_is_lost_resumes_without_a_loss_or_a_duplicate(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    change = Client.change
    applied = []

    def lose_an_answer(client: Client, method: str, path: str, body: list[bytes]) -> Any:
        answer = change(client, method, path, body)
        if b'"dry_run":true' not in body[0]:
            applied.append(body)
        if len(applied) == lost:
            raise UnavailableError("the connection was closed")
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(imports, "MAX_ROWS", 1)
        patch.setattr(Client, "change", lose_an_answer)
        assert "safe to run the command again" in (await run(cluster, CLEAN)).err
    assert "repeat the interrupted" in (await run(cluster, "tenant,name\n10001,tablet\n")).err
    Path("wgmap-import/10001/tablet.conf").unlink()  # noqa: ASYNC240
    assert (await run(cluster, CLEAN)).code == 0
    await check_result(cluster)


async def test_what_was_deleted_stays_away(cluster: Cluster) -> None:
    await run(cluster, CLEAN)
    await json_of(cluster, "peer", "delete", "handy-buero", "--yes")
    assert "need --with-deleted: handy-buero" in (await run(cluster, CLEAN)).err
    assert "1 peers enrolled" in (await run(cluster, CLEAN, "--with-deleted")).out
    await check_result(cluster)


@pytest.mark.parametrize("rows_per_request", [2, 100])
async def test_the_check_finds_that_the_gateway_would_be_full(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, rows_per_request: int
) -> None:
    monkeypatch.setattr(imports, "MAX_ROWS", rows_per_request)
    await json_of(cluster, "gateway", "set", "edge", "--max-tenants=2")
    ended = await run(cluster, "tenant,name\n1,a\n2,a\n3,a\n")
    assert re.findall(r"line \d", ended.err) == ["line 4"]
    assert "1 error; nothing was imported" in ended.err


async def test_a_folder_that_others_can_open_gets_no_secret(cluster: Cluster) -> None:
    Path("wgmap-import").mkdir(0o755)  # noqa: ASYNC240
    assert "other users can open" in (await run(cluster, CLEAN)).err
    assert not cluster.machine.state.peers


async def test_a_hubs_peers_keep_their_keys_and_no_secret_reaches_a_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    change = Client.change
    sent = []

    def record(client: Client, method: str, path: str, body: list[bytes]) -> Any:
        sent.append(body[0].decode())
        return change(client, method, path, body)

    monkeypatch.setattr(Client, "change", record)
    ended = await run(cluster, HUB, "--tenant=hub", "--address=192.0.2.7")
    assert ended.code == 0, ended.err
    devices = await json_of(cluster, "device", "list", "--tenant=hub")
    assert {row["name"]: (row["device_key"], sorted(row["prefixes"])) for row in devices} == {
        "buero-sued-laptop": (LAPTOP, ["10.8.0.2/32"]),
        "branch_1": (BRANCH, ["10.8.0.3/32", "192.168.1.0/24"]),
    }
    assert files() == {
        "hub/gateway.key": f"{HUB_KEY.encode()}\n",
        "hub/gateway.psk": f"{LAPTOP}\t{SECRET}\n",
    }
    assert LAPTOP in "".join(sent)
    assert not [body for body in sent if SECRET in body or HUB_KEY.encode() in body]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("a,b\n1,2\n", "a header that has a column tenant or name"),
        ("Kunde;Kundennummer;Gerät\n", "Kunde and Kundennummer both mean tenant"),
        ("Account;Device\n1;a\n", "no column is known to have the customer"),
        (
            'tenant;name;comment\n1;a;"old\n2;b;\n',
            "line 2: unexpected end of data; is a quote left",
        ),
        (b"PK\x03\x04\x14\0\0\0", "not text"),
        (HUB.replace("ListenPort", "# "), "is this a client's file?"),
        (HUB.replace(SECRET, SECRET[:-2]), "line 8: PresharedKey is not 44 characters"),
    ],
    ids=[
        "no header",
        "two titles",
        "no customers",
        "open quote",
        "a workbook",
        "a client",
        "a damaged secret",
    ],
)
async def test_an_unusable_file_is_refused_with_its_cause(
    cluster: Cluster, content: str | bytes, cause: str
) -> None:
    options = ["--address=192.0.2.7"] if "[Interface]" in str(content) else []
    ended = await run(cluster, content, *options)
    assert (ended.code, cause in ended.err, SECRET[:20] in ended.err) == (2, True, False), ended
