"""A reader who types the guides' commands as they are printed, and compares their output.

With ``--log-cli-level=INFO`` a test prints every command with its full output.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from support.documents import pages, provider, wg_quick
from support.documents.pages import WORKSTATION, Step
from support.documents.shell import Shell, shell
from support.netns import netbed
from support.waiting import TIMEOUT_S, wait_until

log = logging.getLogger(__name__)

COMMAND_S = 12 * TIMEOUT_S  # The longest command is the demo.
REPEAT_PAUSE_S = 1.0  # Each repetition starts a program, and takes CPU time from the daemons.
# The hosts of the guides. They have the addresses 192.0.2.1 and following.
HOSTS = ("ms1", "ms2", "ms3", "ms4", "web1", "web2", "db1", "gw1", "crm", "cpe1", "cpe2")
# A reader repeats these while daemons start. Every other command must work the first time.
REPEATED = re.compile(
    r"wgmap status|wgmap-agent resolve|wgmap peer list|wgmap tenant (list|show)|api GET 'peers"
    r"|readlink|on ms1 wgmap status|on a1 wgmap-agent status"
    r"|wgmap-agent doctor \| grep hand-off|wgmap gateway show"
)
# The provisioning guide waits for a router to be offline. The test shortens those two minutes, and
# so its hosts must send more often than their keepalives do.
SHORTEN_SILENCE = r"""
sed -i '/^\[server\]/a offline_after_s = 15' /etc/wgmap/server.toml && wgmap-server reload"""
KEEP_TALKING = r"""
while sleep 2; do
  for server in $(wg show wgm-agent allowed-ips | grep -oP '[\da-f:]+(?=/128)'); do
    echo > /dev/udp/$server/9
  done
done &> /dev/null &"""
PREPARATIONS = {
    "customers/provisioning": (
        *(Step(host, KEEP_TALKING, "") for host in HOSTS if not host.startswith("ms")),
        *(Step(host, SHORTEN_SILENCE, "...") for host in ("ms1", "ms2", "ms4")),
        Step("ms1", "wgmap status", "..."),
    ),
    "deploy/wg-quick": wg_quick.PREPARATION,
    "customers/public-addresses": provider.PUBLIC_ADDRESSES,
    "customers/handoff": provider.HANDOFF,
    "customers/import": provider.MONTH,
}


def follow(names: tuple[str, ...], shells: dict[str, Shell]) -> None:
    """Type the commands of these pages. Differing output is reported at the end, all at once."""
    values: dict[str, str] = {}
    differences = []
    for name in names:
        for step in (*PREPARATIONS.get(name, ()), *pages.steps(pages.read(name))):
            # The hosts share the real /tmp, which has the test's directories.
            command = pages.fill(step.command.replace("/tmp/", "tmp/"), values)
            code, printed = _type(shells[step.host], step._replace(command=command))
            report = f"docs/{name}.md: {step.host}# {command}\n{printed}"
            log.info(report)
            assert code == 0, report
            matched = pages.compare(step.shown, printed)
            if matched is None:
                differences.append(f"{report}\n--- but the documentation shows:\n{step.shown}")
            values |= matched or {}
    assert not differences, "\n\n".join(differences)


def _type(host: Shell, step: Step) -> tuple[int, str]:
    """Return a command's exit code and output; those of its last run if it is one of REPEATED."""
    results = []

    def is_as_shown() -> bool:
        code, printed = host.run(step.command, COMMAND_S)
        results.append((code, printed))
        return code == 0 and pages.compare(step.shown, printed) is not None

    if not is_as_shown() and REPEATED.match(step.command):
        with suppress(AssertionError):  # The caller reports the difference.
            wait_until(is_as_shown, max_poll_s=REPEAT_PAUSE_S)
    return results[-1]


@contextmanager
def machines(directory: Path, label: str, numbers: dict[str, int]) -> Iterator[dict[str, Shell]]:
    """Yield shells on the workstation and on empty hosts, each of which has 192.0.2.NUMBER."""
    for name in (WORKSTATION, *numbers):
        (directory / name).mkdir()
    with netbed(label) as bed, ExitStack() as stack:
        switch = bed.namespace("sw")
        switch.ip("link", "add", "switch", "up", "type", "bridge")
        shells = {WORKSTATION: stack.enter_context(shell(directory / WORKSTATION))}
        for name, number in numbers.items():
            host = bed.namespace(name)
            uplink, port = bed.veth(host, switch, [f"192.0.2.{number}/24"], label=f"v{number}")
            host.ip("link", "set", uplink, "down")
            host.ip("link", "set", uplink, "name", "eth0", "up")
            switch.ip("link", "set", port, "master", "switch")
            shells[name] = stack.enter_context(shell(directory / name, host.name))
        yield shells
