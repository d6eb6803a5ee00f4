"""Results of diagnostic checks, as the ``doctor`` commands report them."""

from collections.abc import Iterable
from typing import NamedTuple

from wgmap.cli.output import bad, bold, good, warn
from wgmap.errors import ExitCode


class Finding(NamedTuple):
    """The result of one check. The field names are the keys of the JSON output."""

    check: str
    verdict: str  # "ok", "warn" or "fail"
    detail: str
    advice: str | None = None  # how to fix a warning or a failure


def passed(check: str, detail: str) -> Finding:
    """Return the result of a check that found no problem."""
    return Finding(check, "ok", detail)


def warned(check: str, detail: str, advice: str) -> Finding:
    """Return the result of a check that found a risk, although the host works for now."""
    return Finding(check, "warn", detail, advice)


def failed(check: str, detail: str, advice: str) -> Finding:
    """Return the result of a check that found a fault."""
    return Finding(check, "fail", detail, advice)


def exit_code(findings: Iterable[Finding]) -> ExitCode:
    """Return FAILED if any check failed. Warnings do not change the exit code."""
    has_failure = any(finding.verdict == "fail" for finding in findings)
    return ExitCode.FAILED if has_failure else ExitCode.OK


def format_findings(findings: Iterable[Finding]) -> str:
    """Format each finding as one line, with its advice on a second line."""
    return "\n".join(map(_format_finding, findings))


def _format_finding(finding: Finding) -> str:
    mark = {"ok": good("ok  "), "warn": warn("WARN"), "fail": bad("FAIL")}[finding.verdict]
    line = f"{mark} {bold(finding.check)}: {finding.detail}"
    return f"{line}\n       {finding.advice}" if finding.advice else line
