"""The references are generated from the code, and list every counter that the code uses."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from wgmap.daemon.metrics.families import Catalogue
from wgmap_cluster.admin import metrics as server

ROOT = Path(__file__).resolve().parents[3]
COUNTING = {"add", "count"}


def test_the_reference_pages_match_the_pages_generated_from_the_code() -> None:
    command = [sys.executable, str(ROOT / "scripts/reference.py"), "--check"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def names_of(expression: ast.expr) -> Iterator[str]:
    """Yield the names that an expression can have, with ``*`` for unknown parts."""
    match expression:
        case ast.Constant(str() as text):
            yield text
        case ast.JoinedStr(parts):
            yield "".join(str(p.value) if isinstance(p, ast.Constant) else "*" for p in parts)
        case ast.IfExp(body=body, orelse=orelse):
            yield from names_of(body)
            yield from names_of(orelse)
        case _:
            pass


def counted_in(*paths: Path) -> set[str]:
    """Return the names of all counters that these sources count."""
    return {name for path in paths for name in _counted(ast.parse(path.read_text()))}


def _counted(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=owner, attr=attr), args=[first, *_]) if (
                attr in COUNTING and ast.unparse(owner).endswith(("counters", "_steps"))
            ):
                yield from names_of(first)
            case ast.AugAssign(target=ast.Subscript(value=owner, slice=name)) if ast.unparse(
                owner
            ).endswith("counters"):
                yield from names_of(name)


def check(counted: set[str], catalogue: Catalogue) -> None:
    missing = {key for key in counted if not any(spec.matches(key) for spec in catalogue)}
    assert not missing, f"counted, but not in the catalogue: {sorted(missing)}"


@pytest.mark.parametrize(
    ("directory", "catalogue", "least"),
    [("responder", server.RESPONDER, 25), ("replica", server.REPLICA, 5)],
)
def test_every_counter_of_a_server_is_described(
    directory: str, catalogue: Catalogue, least: int
) -> None:
    counted = counted_in(*(ROOT / "cluster/wgmap_cluster" / directory).glob("*.py"))
    assert len(counted) >= least
    if "registration.*" in counted:  # the outcomes of a registration
        counted = counted - {"registration.*"} | {"registration.outdated", "registration.unchanged"}
    check(counted, catalogue)


def test_every_statistic_of_the_replicated_log_is_documented() -> None:
    counted = counted_in(*(ROOT / "cluster/wgmap_cluster/log/raft").glob("*.py"))
    assert "slow_fsyncs" in counted
    check(counted, server.RAFT)


def test_no_role_has_an_interval_set() -> None:
    """``wgmap.net.nftables.syntax`` says why."""
    rules = (ROOT / "tests/snapshots/nftables.md").read_text()
    assert "udp dport { 53, 4342 }" in rules
    assert not re.findall(r"\{[^{}\n]*[0-9a-f:][/-]\d+(?:,| \}| \.).*|flags.*interval", rules)
