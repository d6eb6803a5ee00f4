"""Tab completion in the real shells, and manual pages through the real formatter."""

import os
import subprocess
from pathlib import Path

import pytest

from support.builders.admin_cluster import WGMAP
from support.lanes import slow
from wgmap.cli.program import SHELLS

# Each script prints the shell's completions for a line. zsh completes only on a terminal.
COMPLETE = {
    "bash": """source _{program}; COMP_WORDS=({line}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
        $(complete -p {program} | grep -o '_[a-z_]*_completion') {program}
        echo ${{COMPREPLY[@]}}""",
    "fish": "source _{program}; complete --do-complete '{line}' | cut -f1",
    "zsh": """zmodload zsh/zpty; zpty shell zsh -fi
        zpty -w shell 'fpath=($PWD $fpath); autoload compinit; compinit -u -D'
        zpty -w shell '{program}() {{ echo $@[-1] >completed; exit }}'
        zpty -w shell '{line}\t'; zpty -r shell >/dev/null; cat completed""",
}


def output(*argv: str | Path, cwd: Path) -> str:
    # The completion scripts call the program for every completion.
    env = {**os.environ, "PATH": f"{WGMAP.parent}:{os.environ['PATH']}"}
    done = subprocess.run(argv, cwd=cwd, env=env, capture_output=True, text=True, check=True)
    assert not done.stderr
    return done.stdout


# One shell is quick, because a new command or option can make a prefix ambiguous.
@pytest.mark.parametrize("shell", ["bash", *slow(*(name for name in SHELLS if name != "bash"))])
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("wgmap peer rev", "revoke"),
        ("wgmap-agent run --verb", "--verbose"),
        ("wgmap-server check-s", "check-state"),
    ],
)
def test_tab_completion_works_in_each_shell(
    shell: str, line: str, expected: str, tmp_path: Path
) -> None:
    program = line.split(maxsplit=1)[0]
    script = output(WGMAP.with_name(program), "completion", shell, cwd=tmp_path)
    (tmp_path / f"_{program}").write_text(script)
    commands = COMPLETE[shell].format(program=program, line=line)
    assert output(shell, "-c", commands, cwd=tmp_path).split() == [expected]


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        ("wgmap", "wgmap peer revoke [OPTIONS] NAME"),
        ("wgmap-agent", "/etc/wgmap/agent.toml"),
        ("wgmap-server", "--config FILE"),
    ],
)
def test_each_programs_manual_page_renders_with_groff(
    program: str, expected: str, tmp_path: Path
) -> None:
    (tmp_path / "manual").write_text(output(WGMAP.with_name(program), "manual", cwd=tmp_path))
    page = output("groff", "-man", "-ww", "-Tascii", "-P-cbou", "manual", cwd=tmp_path)
    text = " ".join(page.split())  # groff justifies the lines.
    assert expected in text
    assert text.startswith(f"{program.upper()}(8)")
    assert "Exit codes:" in text
    assert text.count("--help") == 1, "common options are described once"
