"""Run the tests that are nearest to a change: ``make quick [BASE=COMMIT]``.

A change is whatever differs from BASE, committed or not. By default, BASE is the commit at which
the current branch has left main. A changed test file runs with its slow cases. For changed code,
the quick cases run of the folder that mirrors it.

Selecting by imports would run half of all tests, because the simulator imports nearly everything.
"""

import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MIRRORS = {
    "agent/wgmap_agent": "tests/unit/agent",
    "bench": "tests/unit/bench",
    "chaos/wgmap_chaos": "tests/unit/chaos",
    "cluster/wgmap_cluster": "tests/unit/cluster",
    "common/wgmap": "tests/unit/common",
    "deploy": "tests/deploy",
    "docs": "tests/unit/docs",
}
# The two ends of the protocol. Only a simulation shows that they still fit each other.
PROTOCOL_ENDS = ("agent/wgmap_agent/core/", "cluster/wgmap_cluster/responder/")
PROTOCOL_TEST = "tests/sim/agent/test_pair_of_hosts.py"
MAIN_BRANCHES = ("origin/main", "main")
NO_TESTS_COLLECTED = 5  # pytest's exit code, as for a file that has only drills


def changed_files(base: str | None, root: Path = ROOT) -> list[str]:
    """Return the paths that differ from ``base``, new and deleted ones included.

    Raises CalledProcessError if git does not know ``base``.
    """

    def git(*arguments: str) -> list[str]:
        command = "git", "-c", "core.quotePath=false", *arguments
        return subprocess.check_output(command, cwd=root, text=True).splitlines()  # noqa: S603

    if base is None:
        branches = git("branch", "--all", "--format=%(refname:short)")
        base = next((name for name in MAIN_BRANCHES if name in branches), "HEAD")
    changed = git("diff", "--name-only", "--no-renames", "--merge-base", base, "--")
    return [*changed, *git("ls-files", "--others", "--exclude-standard")]


def changed_tests(changed: Iterable[str]) -> set[str]:
    """Return the test files among the changed paths."""
    candidates = (name for name in changed if name.startswith("tests/"))
    return {name for name in candidates if Path(name).match("test_*.py") and (ROOT / name).exists()}


def mirroring_tests(changed: Iterable[str]) -> set[str]:
    """Return the test files of the folders that mirror the changed paths, without subfolders."""
    tests: set[str] = set()
    for name in changed:
        if name.startswith(PROTOCOL_ENDS):
            tests.add(PROTOCOL_TEST)
        for source, mirror in MIRRORS.items():
            if Path(name).is_relative_to(source):
                tests.update(_nearest_tests(mirror, Path(name).relative_to(source)))
    return tests


def _nearest_tests(mirror: str, path: Path) -> list[str]:
    """Return the tests of the deepest folder on ``path``, under ``mirror``, that has some."""
    for folder in path.parents:
        if found := list((ROOT / mirror / folder).glob("test_*.py")):
            return [str(test.relative_to(ROOT)) for test in found]
    return [mirror]


def run_pytest(tests: set[str], markers: str) -> bool:
    """Return whether the cases of ``tests`` pass that the expression ``markers`` selects."""
    if not tests:
        return True
    workers = ["-n", "auto"] if len(tests) > 1 else []
    command = sys.executable, "-m", "pytest", *workers, "-m", markers, *sorted(tests)
    return subprocess.call(command, cwd=ROOT) in (0, NO_TESTS_COLLECTED)  # noqa: S603


def main(arguments: Sequence[str]) -> int:
    """Run the tests, and return the exit code. The only argument is BASE."""
    try:
        changed = changed_files(arguments[0] if arguments else None)
    except subprocess.CalledProcessError:
        sys.exit("cannot list the changes; name a commit of this branch with BASE=COMMIT")
    edited = changed_tests(changed)
    mirroring = mirroring_tests(changed) - edited
    if not edited and not mirroring:
        sys.stdout.write("No test is near to your changes. `make test` runs all quick tests.\n")
    passed = run_pytest(edited, "not drill") and run_pytest(mirroring, "not slow and not drill")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
