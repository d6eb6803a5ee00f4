"""The operator's view of the rollout machines: inventory, playbooks and daemon status."""

import contextlib
import json
import shlex
import shutil
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import tomlkit

from rollout.commands import SiteError
from rollout.plays import Play, Recap
from rollout.site import Site
from rollout.watching import Watching, watching
from wgmap import __version__
from wgmap.errors import WgmapError
from wgmap.wg.keys import PrivateKey
from wgmap_agent.host.control_client import request

SERVERS = ("ms1", "ms2", "ms3")
SPARE = "ms4"
AGENTS = ("a1", "a2", "a3")
# The last bytes of the addresses.
FIRST_SERVER = 11
FIRST_AGENT = 21
AGENT_CONFIG = "etc/wgmap/agent.toml"  # below a machine's root
SERVER_CONFIG = "etc/wgmap/server.toml"
OVERLAY = ["10.66.0.0/16", "fd66::/32"]
# a1 has no prefixes in the inventory, so it gets the first address of the overlay.
EIDS = {"a1": "10.66.0.1", "a2": "10.66.2.1", "a3": "10.66.3.1"}
VARIABLES: dict[str, dict[str, Any]] = {
    "a1": {},
    "a2": {"agent_prefixes": ["10.66.2.1/32"]},
    "a3": {"agent_prefixes": ["10.66.3.1/32"], "agent_allowed_endpoints": ["10.77.0.0/24"]},
}
# A purge leaves the users, as is usual in Debian, and forwarding, on which others may rely by now.
REMAINS = (
    "find /etc /opt /usr /var/cache /var/lib -name '*wgmap*' -not -path '/etc/sysctl.d/*';"
    " ip -br link | grep wgm; ip route show table all | grep wgm; ip rule | grep 'lookup 4342';"
    " ip netns; nft list tables | grep wgmap; pgrep -l 'wireguard|dnsmasq|wgmap|keepalived'"
)
SETTLED_S = 120.0
POLL_S = 0.25
MAX_POLL_S = 4.0
T = TypeVar("T")


class Fleet:
    """The machines of a rollout test: three map servers, a spare server and three agents."""

    eids = EIDS  # the agents' addresses inside the overlay

    def __init__(
        self,
        site: Site,
        packages: Path,
        servers: Sequence[str] = (*SERVERS, SPARE),
        agents: Sequence[str] = AGENTS,
    ) -> None:
        """Create and boot the fleet's machines in ``site``, which must be open."""
        self.site = site
        self.packages = packages
        self.source = {"common_packages": str(packages)}  # where Ansible finds them
        self.release = __version__  # the one that the inventory names
        self.servers = [name for name in servers if name != SPARE]
        self.agents = list(agents)  # the enrolled agents
        self._listed_agents = agents  # those of the inventory
        self.monitors: list[str] = []  # the group monitoring
        self.variables: dict[str, Any] = {}  # further ones, for all hosts
        self.agent_variables = dict(VARIABLES)
        self.recaps: list[Recap] = []
        backup_key = site.directory / "backup.key"  # The playbooks also look outside of .wgmap.
        backup_key.touch(mode=0o600)
        backup_key.write_text(f"{PrivateKey.generate().encode()}\n")
        for number, name in enumerate(servers, FIRST_SERVER):
            site.add(name, number)
        for number, name in enumerate(agents, FIRST_AGENT):
            site.add(name, number)
        site.boot()

    # -- operator actions --------------------------------------------------------------------

    def inventory(self) -> dict[str, Any]:
        """Return the Ansible inventory for the fleet's current machines and variables."""
        return {
            "all": {
                "vars": {
                    "ansible_user": "root",
                    "ansible_python_interpreter": "/usr/bin/python3",
                    **self.source,
                    "common_version": self.release,
                    "common_overlay": OVERLAY,
                    "agent_jitter_s": 1,
                    **self.variables,
                },
                "children": {
                    "map_servers": {
                        "hosts": {name: self._host(name) for name in self.servers},
                        "vars": {"map_server_metrics": "{{ ansible_host }}:9342"},
                    },
                    "monitoring": {"hosts": {name: self._host(name) for name in self.monitors}},
                    "agents": {
                        "hosts": {
                            name: self._host(name) | self.agent_variables[name]
                            for name in self._listed_agents
                        },
                        "vars": {"agent_metrics": "{{ ansible_host }}:9343"},
                    },
                },
            }
        }

    def play(self, name: str, *arguments: str) -> Recap:
        """Run a playbook that must succeed on every host; AssertionError with its output."""
        recap = self.try_play(name, *arguments)
        assert recap.code == 0, f"{name}: exit code {recap.code}\n{recap.output[-6000:]}"
        return recap

    def try_play(self, name: str, *arguments: str) -> Recap:
        """Run a playbook that is allowed to fail."""
        recap = self.begin(name, *arguments).wait()
        self.recaps.append(recap)
        return recap

    def begin(self, name: str, *arguments: str) -> Play:
        """Start a playbook without waiting for it."""
        self.site.write_inventory(self.inventory())
        return self.site.play(name, *arguments)

    def install(self, name: str, package: str, release: str = __version__) -> str:
        """Install a package by hand, and return what dpkg prints."""
        [file] = self.packages.glob(f"{package}_{release}-*.deb")
        shutil.copy(file, self.site.machines[name].root / "mnt")
        return self.on(name, f"dpkg --install /mnt/{file.name}")

    @contextlib.contextmanager
    def editing(self, name: str, file: str) -> Iterator[dict[str, Any]]:
        """Yield a machine's parsed TOML file for editing, and write it back afterwards."""
        path = self.site.machines[name].root / file
        document = tomlkit.parse(path.read_text())
        yield document
        path.write_text(tomlkit.dumps(document))

    # -- machine status ----------------------------------------------------------------------

    def on(self, name: str, command: str, *, check: bool = True) -> str:
        """Run a shell command on a machine and return its stripped output."""
        return self.site.on(name, command, check=check).strip()

    def status(self, server: str | None = None) -> dict[str, Any]:
        """Return ``wgmap status`` of a server."""
        answer: dict[str, Any] = json.loads(
            self.on(server or self.servers[0], "wgmap --json status")
        )
        return answer

    def running(self, server: str | None = None) -> dict[str, str | None]:
        """Return the release of each map server by name, as reported by one server."""
        return {entry["name"]: entry["version"] for entry in self.status(server)["servers"]}

    def peers(self) -> dict[str, dict[str, Any]]:
        """Return the enrolled peers by name."""
        listed = json.loads(self.on(self.servers[0], "wgmap --json peer list"))
        return {peer["name"]: peer for peer in listed}

    def agent(self, name: str) -> dict[str, Any]:
        """Return ``wgmap-agent status`` of an agent."""
        return request(self.socket(name), {"op": "status"})

    def socket(self, name: str) -> Path:
        """Return the path of an agent's socket, as seen from the test process."""
        return Path(f"/proc/{self.site.init_pid(name)}/root/run/wgmap-agent/agent.sock")

    def property(self, name: str, unit: str, what: str) -> str:
        """Return a property of a systemd unit on a machine."""
        return self.on(name, f"systemctl show -P {what} {unit}")

    def version(self, name: str) -> str:
        """Return the release that is installed on a machine."""
        program = "wgmap-server" if name in self.servers else "wgmap-agent"
        return self.on(name, f"{program} --version").split()[-1]

    def settings(self, name: str, file: str) -> dict[str, Any]:
        """Return the content of a TOML file of a machine."""
        return tomllib.loads((self.site.machines[name].root / file).read_text())

    def remains(self, name: str) -> str:
        """Return the files, interfaces, rules and processes that wgmap has left on a machine."""
        return self.on(name, REMAINS, check=False)

    def watch(
        self, source: str = "a1", target: str = "a2", asker: str = "a3", pause_s: float = 0.02
    ) -> Watching:
        """Return a context manager that measures a flow between agents, and a third's lookups."""
        # Until the tunnel is established, packets pass through the agents, which tests then stop.
        for name, peer in ((source, self.eids[target]), (target, self.eids[source])):
            element = f"inet wgmap_wgm-tun up4_32 {{ {peer} }}"
            check = f"ping -nc1 -W2 {peer} && nft 'get element {element}'"
            self.until(partial(self.on, name, check), f"{name} has a tunnel to {peer}")
        near, far = (self.site.machines[name].netns for name in (source, target))
        return watching(near, far, self.eids[target], self.socket(asker), pause_s)

    def completed(self, name: str, *words: str) -> list[str]:
        """Return the completions that a machine's shell offers for the last word."""
        program = words[0]
        function = f"_{program.replace('-', '_')}_completion"
        script = (
            f"source /usr/share/bash-completion/bash_completion; _completion_loader {program};"
            f" complete -p {program} | grep -q {function} || exit;"
            f" COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}; {function} {program};"
            " echo ${COMPREPLY[@]}"
        )
        return self.on(name, f"bash -c {shlex.quote(script)}").split()

    def known_to_zsh(self, name: str) -> dict[str, str]:
        """Return the zsh completion function of each wgmap program on a machine."""
        script = "autoload -Uz compinit; compinit -u -D; print -l ${(kv)_comps[(I)wgmap*]}"
        found = self.on(name, f"zsh -fc {shlex.quote(script)}").split()
        return dict(zip(found[::2], found[1::2], strict=True))

    # -- waiting -----------------------------------------------------------------------------

    def until(self, condition: Callable[[], T], what: str, deadline_s: float = SETTLED_S) -> T:
        """Return a condition's value once it is true; raise AssertionError after the deadline.

        The condition counts as false while a machine or daemon does not answer.
        """
        end = time.monotonic() + deadline_s
        pause_s = POLL_S
        while True:
            try:
                if found := condition():
                    return found
            except (SiteError, WgmapError, ValueError):
                pass
            assert time.monotonic() < end, f"not within {deadline_s} s: {what}"
            # A probe costs a second of CPU time, which the machines need.
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_POLL_S)

    def settle(self) -> None:
        """Wait until every server has caught up and every agent is connected to all servers."""
        self.until(self._is_converged, "all servers authoritative, with all agents")
        for name in self.agents:
            self.until(lambda name=name: self.agent(name)["registered"], f"{name} registered")

    def mend(self) -> None:
        """Start stopped machines and daemons, and wait a limited time for them to recover."""
        off = [name for name, machine in self.site.machines.items() if machine.process is None]
        self.site.boot(off)
        for names, unit in ((self.servers, "wgmap-server"), (self.agents, "wgmap-agent")):
            for name in names:
                self.on(name, f"systemctl start --no-block {unit}", check=False)
        with contextlib.suppress(AssertionError):
            self.settle()

    def _is_converged(self) -> bool:
        servers = self.status()["servers"]
        return (
            sorted(entry["name"] for entry in servers) == sorted(self.servers)
            and all(entry["authoritative"] for entry in servers)
            and all(entry["reachable_agents"] == len(self.agents) for entry in servers)
        )

    def _host(self, name: str) -> dict[str, str]:
        return {"ansible_host": self.site.machines[name].address}


def eid(name: str) -> str:
    """Return the address of an agent inside the overlay."""
    return EIDS[name]


def changed(recap: Recap, names: Iterable[str]) -> dict[str, int]:
    """Return how many tasks of a playbook reported a change, for each of these machines."""
    return {name: recap.changed[name] for name in names}
