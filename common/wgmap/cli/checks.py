"""What ``doctor`` finds of a host, and how it is written."""

from collections.abc import Iterable
from typing import NamedTuple

from wgmap.cli.output import bad, bold, good, warn
from wgmap.errors import ExitCode


class Finding(NamedTuple):
    """One thing that was looked at; ``advice``: what to do, where something is to be done."""

    check: str
    verdict: str  # ok | warn: it works, and may not for long | fail
    detail: str
    advice: str | None = None


def passed(check: str, detail: str) -> Finding:
    """Say that it is well."""
    return Finding(check, "ok", detail)


def warned(check: str, detail: str, advice: str) -> Finding:
    """Say that it may not be for long."""
    return Finding(check, "warn", detail, advice)


def failed(check: str, detail: str, advice: str) -> Finding:
    """Say that it is not."""
    return Finding(check, "fail", detail, advice)


def exit_code(findings: Iterable[Finding]) -> ExitCode:
    """Return that of the command: FAILED where something fails."""
    fails = any(each.verdict == "fail" for each in findings)
    return ExitCode.FAILED if fails else ExitCode.OK


def text(findings: Iterable[Finding]) -> str:
    """Write them for people."""
    return "\n".join(map(_line, findings))


def _line(each: Finding) -> str:
    mark = {"ok": good("ok  "), "warn": warn("WARN"), "fail": bad("FAIL")}[each.verdict]
    line = f"{mark} {bold(each.check)}: {each.detail}"
    return f"{line}\n       {each.advice}" if each.advice else line
