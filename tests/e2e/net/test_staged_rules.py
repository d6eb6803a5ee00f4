"""Rules in nft's text that exceed the datagram which nft can send in a user namespace."""

import errno
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count, groupby

import pytest

from support.netns import Namespace, netbed
from support.waiting import TIMEOUT_S
from wgmap.net.nftables.syntax import base_chain, chain
from wgmap.net.nftables.text_rules import (
    OTHER_RULES,
    NftError,
    NftUnfinishedError,
    Rules,
    WholeTable,
    static_map,
)

pytestmark = pytest.mark.netns
OLD_PORT, NEW_PORT, CLOSED_PORT = PORTS = 52, 53, 54
MAX_SCRIPT_BYTES = 1_500
# This program has a user namespace, and so the buffers that the sysctls allow.
WRITE_MANY_CHAINS = """
from wgmap.net.nftables.syntax import base_chain, chain
from wgmap.net.nftables.text_rules import Rules

rules = [f"ip saddr 192.0.2.1 udp dport {port} drop" for port in range(1, 101)]
names = [f"part{number}" for number in range(20)]
text = "".join(chain(name, *rules) for name in names)
text += base_chain("guard", "input", 0, *(f"jump {name}" for name in names), comment="All parts")
table = Rules("large", "nf_tables")
for _ in range(2):
    table.write_rules(text)
    assert table.read_rules() == text
"""


class KilledError(BaseException):
    """Ends a write as a signal would, since no handler of the product catches it."""


@pytest.fixture
def host() -> Iterator[Namespace]:
    with netbed("sr") as bed:
        yield bed.namespace("h")


def opening(port: int, set_type: str = "ipv4_addr") -> str:
    """Return rules that let datagrams out to one port, which a chain and a static set must name."""
    filler = [f"udp dport {number} drop" for number in range(100, 130)]
    return (
        f"set kept {{ type {set_type}; }}\n"
        + static_map("ports", "inet_service", 8, [str(port)])
        + "".join(chain(f"filler{number}", *filler) for number in range(4))
        + chain("allowed", f"udp dport {port} udp dport @ports accept")
        + chain("judge", "jump filler0", "jump allowed", "meta l4proto udp drop")
        + base_chain("guard", "output", 0, "goto judge", comment="One port")
    )


def open_ports() -> set[int]:
    sent = set()
    for port in PORTS:
        with socket.socket(type=socket.SOCK_DGRAM) as client, suppress(PermissionError):
            client.sendto(b"x", ("127.0.0.1", port))
            sent.add(port)
    return sent


def limit_scripts(monkeypatch: pytest.MonkeyPatch, before_run: Callable[[], object]) -> None:
    """Refuse long scripts as nft does in a user namespace, and call ``before_run`` for others."""
    run = Rules._run_nft_once

    def run_if_short(rules: Rules, script: str, timeout_s: float) -> None:
        if len(script) > MAX_SCRIPT_BYTES:
            raise NftError("nft", errno.EMSGSIZE)
        before_run()
        run(rules, script, timeout_s)

    monkeypatch.setattr(Rules, "_run_nft_once", run_if_short)


def test_a_user_namespace_takes_more_rules_than_one_datagram_holds() -> None:
    argv = "unshare", "--map-root-user", "--net", sys.executable, "-c", WRITE_MANY_CHAINS
    subprocess.run(argv, check=True, timeout=4 * TIMEOUT_S)


@pytest.mark.parametrize("set_type", ["ipv4_addr", "ipv6_addr"], ids=["kept", "recreated"])
def test_packets_meet_only_the_former_rules_and_then_only_the_new_ones(
    host: Namespace, monkeypatch: pytest.MonkeyPatch, set_type: str
) -> None:
    seen: list[set[int]] = []
    text = opening(NEW_PORT, set_type)
    with host.entered(), closing(Rules("staged", "nf_tables")) as table:
        table.write_rules(opening(OLD_PORT))
        host.run("nft", "add element inet staged kept { 192.0.2.1 }")
        limit_scripts(monkeypatch, lambda: seen.append(open_ports()))
        table.write_rules(text)
        assert seen[:3] == [{OLD_PORT}] * 3
        assert [ports for ports, _ in groupby([*seen, open_ports()])] == [{OLD_PORT}, {NEW_PORT}]
        assert table.read_rules() == text
    listing = host.run("nft", "list ruleset")
    assert ("192.0.2.1" in listing) == (set_type == "ipv4_addr")
    assert "_staged" not in listing
    assert "_alt" not in listing


@pytest.mark.parametrize("kind", [Rules, WholeTable])
def test_a_kill_before_any_run_of_nft_leaves_whole_rules(
    host: Namespace, monkeypatch: pytest.MonkeyPatch, kind: type[Rules]
) -> None:
    runs_left = 0

    def kill_at_last() -> None:
        nonlocal runs_left
        assert open_ports() in ({OLD_PORT}, {NEW_PORT})
        runs_left -= 1
        if not runs_left:
            raise KilledError

    with host.entered():
        with closing(kind("staged", "nf_tables")) as table:
            table.write_rules(opening(OLD_PORT))
        limit_scripts(monkeypatch, kill_at_last)
        for number in count(1):
            runs_left = number
            with closing(kind("staged", "nf_tables")) as table, suppress(KilledError):
                table.write_rules(opening(NEW_PORT))
                break
        assert number > 3
        assert open_ports() == {NEW_PORT}
    assert host.run("nft", "list tables").split() == ["table", "inet", "staged"]


@pytest.mark.parametrize(
    ("before", "meanwhile", "is_in_place"),
    [
        ("", "", True),
        ("", "flush chain inet staged judge", False),
        ("", "delete table inet staged", False),
        ("insert rule inet staged guard accept", "", False),
        ("add chain inet staged left_staged { drop; }", "", True),
    ],
)
def test_rules_that_a_slow_nft_has_committed_are_not_another_programs(
    host: Namespace, monkeypatch: pytest.MonkeyPatch, before: str, meanwhile: str, is_in_place: bool
) -> None:
    run = Rules._run_nft_once
    verdicts: list[bool] = []

    def run_and_linger(rules: Rules, script: str, timeout_s: float) -> None:
        run(rules, script, timeout_s)
        if not verdicts:
            host.run("nft", meanwhile or "list tables")
            verdicts.append(rules.is_in_place())

    with host.entered(), closing(Rules("staged", "nf_tables")) as table:
        gone = chain("removed", "drop") + base_chain("emptied", "input", 0, "accept", comment="A")
        table.write_rules(opening(OLD_PORT) + gone)
        host.run("nft", before or "list tables")
        monkeypatch.setattr(Rules, "_run_nft_once", run_and_linger)
        table.write_rules(opening(NEW_PORT) + base_chain("emptied", "input", 0, comment="A"))
        assert verdicts == [is_in_place]
        assert table.is_in_place()
        host.run("nft", "insert rule inet staged guard accept")
        assert not table.is_in_place()


@pytest.mark.parametrize("kind", [Rules, WholeTable])
def test_rules_that_nft_has_committed_without_ever_finishing_are_in_place_but_due(
    host: Namespace, monkeypatch: pytest.MonkeyPatch, kind: type[Rules]
) -> None:
    run = Rules._run_nft_once

    def run_and_hang(rules: Rules, script: str, timeout_s: float) -> None:
        run(rules, script, timeout_s)
        raise NftUnfinishedError("nft", errno.ETIMEDOUT)

    with host.entered(), closing(kind("staged", "nf_tables")) as table:
        table.write_rules(opening(OLD_PORT))
        monkeypatch.setattr(Rules, "_run_nft_once", run_and_hang)
        with pytest.raises(NftUnfinishedError):
            table.write_rules(opening(NEW_PORT))
        assert table.is_in_place()
        assert table.read_rules() == OTHER_RULES
        host.run("nft", "insert rule inet staged guard accept")
        assert not table.is_in_place()


@pytest.mark.parametrize("kind", [Rules, WholeTable])
def test_another_programs_change_is_not_taken_for_that_of_an_nft_that_hangs(
    host: Namespace, monkeypatch: pytest.MonkeyPatch, kind: type[Rules]
) -> None:
    def hang(_rules: Rules, _script: str, _timeout_s: float) -> None:
        host.run("nft", "insert rule inet staged guard accept")
        raise NftUnfinishedError("nft", errno.ETIMEDOUT)

    with host.entered(), closing(kind("staged", "nf_tables")) as table:
        table.write_rules(opening(OLD_PORT))
        monkeypatch.setattr(Rules, "_run_nft_once", hang)
        with pytest.raises(NftUnfinishedError):
            table.write_rules(opening(NEW_PORT))
        assert not table.is_in_place()
