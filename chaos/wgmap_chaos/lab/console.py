"""Interactive access to a running lab: a command on one of its hosts, and the web UI."""

import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

from wgmap.errors import NotFoundError
from wgmap_agent.cli.main import program as agent_program
from wgmap_chaos.lab import admin, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import Deadline

_LINK = re.compile(r"^(http://\S+)\n", re.MULTILINE)


def command(lab: Lab, host: str, argv: Sequence[str]) -> list[str]:
    """Return the command line that runs a program on a host or a device. Raises NotFoundError.

    All hosts share this machine's files. So ``wgmap`` and ``wgmap-agent`` get the host's socket and
    configuration as options, which on a real host are their defaults.
    """
    devices = {device.name: device for device in lab.devices}
    names = [*(node.name for node in lab.plan.nodes), *devices]
    if host not in names:
        raise NotFoundError(f"no {host!r} in this lab; there is {', '.join(names)}")
    program, *arguments = argv
    if program == "wgmap":
        argv = admin.command(lab.plan, *arguments, server=lab.server(host).name)
    elif program == "wgmap-agent":
        argv = _agent_command(lab, host, arguments)
    if host in devices:
        return devices[host].command(*argv)
    return shell.inside(lab.netns(host), argv)


def _agent_command(lab: Lab, host: str, arguments: Sequence[str]) -> list[str]:
    is_bare = any(bare.name == host for bare in lab.plan.bare)
    config = lab.paths.state(host) / "agent.toml" if is_bare else lab.agent(host).config
    argv = [shell.program("wgmap-agent"), f"--socket={lab.paths.socket(host)}", *arguments]
    subcommand = next(filter(None, map(agent_program.commands.get, arguments)), None)
    if subcommand and any(option.name == "config" for option in subcommand.params):
        argv.append(f"--config={config}")
    return argv


def start_ui(lab: Lab) -> str:
    """Serve the first server's web UI on this machine's loopback until the lab ends.

    Returns its link, which is valid once and gives the role admin. Raises LabError.
    """
    # A lab ends the processes in its namespaces, but a browser cannot reach those. So `timeout`
    # stays inside, without a limit, and passes the lab's SIGTERM on to the proxy outside.
    outside = "timeout", "0", "nsenter", f"--net=/proc/{os.getpid()}/ns/net"
    argv = shell.inside(lab.plan.netns, [*outside, *admin.command(lab.plan, "ui", "--admin")])
    with tempfile.NamedTemporaryFile() as private:  # Every user can read the lab's logs.
        output = Path(private.name)
        proxy = shell.Daemon(argv, output)

        def printed_link() -> re.Match[str] | None:
            if proxy.exit_code() is not None:
                raise LabError(f"the web UI does not start: {output.read_text().strip()}")
            return _LINK.search(output.read_text())

        return Deadline(shell.TIMEOUT_S).wait(printed_link, lambda: "the web UI starts")[1]
