"""Controls the systemd unit of a daemon, for the commands that set a machine up."""

import subprocess
from pathlib import Path

from wgmap.errors import WgmapError


def is_installed(unit: str, config: Path) -> bool:
    """Return whether systemd has this unit, and runs it with the configuration file ``config``."""
    if not Path("/run/systemd/system").is_dir():
        return False
    return str(config) in systemctl("show", "--property=ExecStart", unit).split()


def is_running(unit: str) -> bool:
    """Return whether a unit is active, and its program is not waiting for a restart."""
    return "SubState=running" in systemctl("show", "--property=SubState", unit).split()


def restart(unit: str) -> None:
    """Enable a unit and start it afresh, without waiting until it is ready. Raises WgmapError."""
    systemctl("enable", unit)
    systemctl("stop", unit)
    # A map server is not ready without a quorum, so the caller waits and can report the reason.
    systemctl("start", "--no-block", unit)


def systemctl(*arguments: str) -> str:
    """Run systemctl and return its output. Raises WgmapError."""
    command = ("systemctl", *arguments)
    result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if result.returncode:
        raise WgmapError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout
