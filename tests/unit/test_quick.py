"""The selection of ``make quick``, and the split of the files into shards."""

import subprocess
from pathlib import Path

from scripts import quick
from support import scheduling


def test_changed_code_selects_the_folder_that_mirrors_it() -> None:
    selected = quick.mirroring_tests(["cluster/wgmap_cluster/tls/listener.py"])
    assert "tests/unit/cluster/tls/test_listener.py" in selected
    assert {str(Path(name).parent) for name in selected} == {"tests/unit/cluster/tls"}


def test_a_change_of_either_end_of_the_protocol_adds_the_simulation() -> None:
    for name in ("agent/wgmap_agent/core/agent.py", "cluster/wgmap_cluster/responder/service.py"):
        assert quick.PROTOCOL_TEST in quick.mirroring_tests([name])


def test_every_path_of_the_selection_exists() -> None:
    names = *quick.MIRRORS, *quick.MIRRORS.values(), *quick.PROTOCOL_ENDS, quick.PROTOCOL_TEST
    assert [name for name in names if not (quick.ROOT / name).exists()] == []


def test_only_existing_test_files_are_run() -> None:
    changed = "tests/unit/test_quick.py", "tests/unit/test_deleted.py", "tests/support/lanes.py"
    assert quick.changed_tests(changed) == {"tests/unit/test_quick.py"}


def test_a_change_has_the_commits_of_the_branch_and_all_uncommitted_files(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        identity = "-c", "user.name=a", "-c", "user.email=a@example.org"
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True)

    def commit(*names: str) -> None:
        for name in names:
            (tmp_path / name).write_text(name)
        git("add", ".")
        git("commit", "--no-gpg-sign", "--message=add")

    git("init", "--initial-branch=main")
    commit("untouched", "edited")
    git("switch", "--create", "feature")
    commit("committed")
    (tmp_path / "edited").write_text("other text")
    (tmp_path / "new").touch()
    assert sorted(quick.changed_files(None, tmp_path)) == ["committed", "edited", "new"]
    assert sorted(quick.changed_files("HEAD", tmp_path)) == ["edited", "new"]


def test_shards_have_each_file_once_and_take_equally_long() -> None:
    seconds = {"a": 1.0, "b": 6.0, "c": 2.0, "d": 3.0, "e": 4.0, "f": 2.0}
    assert scheduling.split(seconds, 3) == [["b"], ["e", "f"], ["d", "c", "a"]]
