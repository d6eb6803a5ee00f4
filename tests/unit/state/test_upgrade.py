"""Servers of two versions in one cluster: an old one stops at a new command, and says so."""

from typing import ClassVar

import pytest

from support.founded import ORIGIN, bootstrap
from wgmap.errors import UnavailableError
from wgmap_cluster.raft.interface import CannotApplyError, Member, MemberStatus
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import encode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.calls import ServerNote, require_all_read

_TOO_NEW = f"version {commands.VERSION + 1}; this server reads up to {commands.VERSION}: start the"
NEW = bytes((commands.VERSION + 1,)) + b"what a later version means by it"


def test_a_command_of_a_later_version_is_not_passed_by() -> None:
    machine = Machine()
    machine.apply(1, encode(bootstrap(3)))
    before = machine.index, machine.copies()
    with pytest.raises(CannotApplyError, match=_TOO_NEW):
        machine.apply(2, NEW)
    assert (machine.index, machine.copies()) == before


class Later(commands.Command, frozen=True, tag=4):
    """``Revoke`` as a later version has it."""

    ADDED: ClassVar = {"why": commands.VERSION + 1}
    name: str
    origin: commands.Origin
    if_match: int | None = None
    why: str = ""


def test_a_field_that_came_later_stops_old_servers_only_where_it_is_given() -> None:
    plain = encode(Later("a1", ORIGIN, 7))
    assert commands.decode(plain) == commands.Revoke("a1", ORIGIN, 7)
    with pytest.raises(commands.NewerCommandError):
        commands.decode(encode(Later("a1", ORIGIN, 7, "stolen")))


def test_a_command_that_came_later_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    assert encode(commands.Expire(1.0))[0] == 1
    monkeypatch.setattr(commands.Expire, "SINCE", 2)
    assert encode(commands.Expire(1.0))[0] == 2


def _status(name: str, reads: int | None) -> MemberStatus:
    note = b"" if reads is None else ServerNote(1, True, None, reads=reads).encode()
    return MemberStatus(name, connected=True, note=note)


@pytest.mark.parametrize("reads", [1, None])
def test_a_new_command_waits_for_the_last_server(reads: int | None) -> None:
    members = [Member(name, "[fd00::1]:1") for name in ("ms1", "ms2", "ms3")]
    others = {"ms2": _status("ms2", 2), "ms3": _status("ms3", reads)}
    with pytest.raises(UnavailableError, match="upgrade ms3"):
        require_all_read(2, "ms1", members, others)
    require_all_read(2, "ms1", members, {**others, "ms3": _status("ms3", 2)})
    require_all_read(2, "ms1", members[:2], others)
