"""The real ufw and firewalld, as their packages set them up, in a network namespace.

``scripts/setup.sh firewalls`` unpacks them into the environment. Each runs in a mount namespace
that lays those files over this machine's, and keeps all changes in memory.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeAlias

from support.lab import execute
from support.waiting import TIMEOUT_S, wait_until

ROOT = Path(sys.prefix, "firewalls")
Shell: TypeAlias = Callable[[str], None]
# $0 is ROOT. The script stands in for the packages' installation, and then holds the namespaces.
_INSTALL = """
mount -t tmpfs tmpfs /run
for directory in etc usr; do
    mkdir /run/$directory /run/$directory.work
    cp -a "$0/$directory" /run
    layers=lowerdir=/$directory,upperdir=/run/$directory,workdir=/run/$directory.work
    mount -t overlay -o $layers none /$directory
done
if [ -d "$0/lib/ufw" ]; then cp -a "$0/lib/ufw" /usr/lib; fi
cp /usr/share/ufw/*.rules /usr/share/ufw/ufw.conf /etc/ufw
for program in iptables ip6tables; do
    for suffix in "" -save -restore; do ln -sf xtables-nft-multi /usr/sbin/$program$suffix; done
done
mount -t tmpfs tmpfs /var/log
mkdir /run/dbus
cat > /run/bus.conf <<END
<busconfig>
    <listen>unix:path=/run/dbus/system_bus_socket</listen>
    <policy context="default">
        <allow own="*"/> <allow send_destination="*"/> <allow receive_sender="*"/>
    </policy>
</busconfig>
END
echo installed
exec sleep infinity
"""


@contextmanager
def running(program: str, netns: str) -> Iterator[Shell]:
    """Enable "ufw" or "firewalld", and yield a function that runs commands on its machine."""
    with ExitStack() as stack:

        def start(*command: str, prints_when_ready: bool = True) -> int:
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            assert process.stdout is not None
            assert not prints_when_ready or process.stdout.readline(), f"{command} fails"
            return process.pid

        pid = start("ip", "netns", "exec", netns, "unshare", "-m", "sh", "-ec", _INSTALL, str(ROOT))
        enter = "nsenter", "--net", "--mount", f"--target={pid}"

        def shell(script: str) -> None:
            done = execute(*enter, "sh", "-ec", script)
            assert done.returncode == 0, done

        def is_ready() -> bool:
            return execute(*enter, "firewall-cmd", "--state").returncode == 0

        if program == "ufw":
            shell("ufw --force enable")
        else:
            start(*enter, "dbus-daemon", "--config-file=/run/bus.conf", "--print-address")
            start(*enter, "firewalld", "--nofork", "--nopid", prints_when_ready=False)
            wait_until(is_ready, "firewalld runs", 4 * TIMEOUT_S)
        yield shell
