"""Nebula for comparison: a node on two agents' hosts, and a lighthouse on a map server's."""

import ipaddress
import json
import shutil
import subprocess
from collections.abc import Callable

from wgmap.addresses import IPAddress, host_prefix
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.inventory import AgentEntry, HostEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.waiting import Deadline

PORT = 51997
NETWORK = ipaddress.IPv4Network("10.68.0.0/24")
READY_S = 30.0


def is_installed() -> bool:
    """Return whether both of Nebula's programs are on the path."""
    return all(map(shutil.which, ("nebula", "nebula-cert")))


class Nebula:
    """One lighthouse and two nodes. ``on_start`` gets the ID of each new process."""

    def __init__(self, lab: Lab, on_start: Callable[[int], None]) -> None:
        self._directory = lab.directory / "nebula"
        self._lighthouse = lab.file.servers[0]
        self._agents = lab.file.agents[:2]
        self._on_start = on_start
        hosts: list[HostEntry] = [self._lighthouse, *self._agents]
        self._addresses = {host.name: NETWORK[number] for number, host in enumerate(hosts, 1)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._directory.mkdir()
        self._run_cert_tool("ca", "-name", "bench")
        for host in hosts:
            address = f"{self.address(host)}/{NETWORK.prefixlen}"
            self._run_cert_tool("sign", "-name", host.name, "-ip", address)
            self._start(host)

    def address(self, host: HostEntry) -> IPAddress:
        """Return the address of a host inside Nebula's network."""
        return self._addresses[host.name]

    def restart(self, agent: AgentEntry) -> None:
        """Restart a node, so that it knows only the lighthouse. Raises LabError."""
        self._stop(agent.name)
        self._start(agent)
        lighthouse = str(self.address(self._lighthouse))
        Deadline(READY_S).wait(
            lambda: first_reply_ms(agent.netns, lighthouse, 0.5) is not None,
            lambda: "Nebula reaches its lighthouse",
        )

    def close(self) -> None:
        """End the processes, which removes their interfaces."""
        for name in list(self._processes):
            self._stop(name)

    def _start(self, host: HostEntry) -> None:
        config = self._directory / f"{host.name}.yml"
        config.write_text(json.dumps(self._settings(host)))  # JSON is valid YAML.
        command = shell.inside(host.netns, ["nebula", "-config", str(config)])
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
        self._processes[host.name] = process
        self._on_start(process.pid)

    def _stop(self, name: str) -> None:
        process = self._processes.pop(name)
        process.terminate()
        process.wait()

    def _run_cert_tool(self, *arguments: str) -> None:
        subprocess.run(["nebula-cert", *arguments], cwd=self._directory, check=True)

    def _settings(self, host: HostEntry) -> dict[str, object]:
        # By default Nebula tries every address of a host, including those in our overlay. Each of
        # its contacts would then make the agents set up a tunnel as well.
        allow_list = {"0.0.0.0/0": False, "::/0": False}
        underlay = [address for agent in self._agents for address in agent.underlay]
        for address in (self._lighthouse.underlay, *underlay):
            allow_list[str(host_prefix(address))] = True
        lighthouse = str(self.address(self._lighthouse))
        is_lighthouse = host.name == self._lighthouse.name
        allow_all = [{"port": "any", "proto": "any", "host": "any"}]
        return {
            "pki": {
                "ca": str(self._directory / "ca.crt"),
                "cert": str(self._directory / f"{host.name}.crt"),
                "key": str(self._directory / f"{host.name}.key"),
            },
            "static_host_map": {lighthouse: [f"{self._lighthouse.underlay}:{PORT}"]},
            "lighthouse": {
                "am_lighthouse": is_lighthouse,
                "hosts": [] if is_lighthouse else [lighthouse],
                "local_allow_list": allow_list,
                "remote_allow_list": allow_list,
            },
            "listen": {"host": "0.0.0.0", "port": PORT},
            "tun": {"dev": "nebula", "mtu": 1300},
            "firewall": {"outbound": allow_all, "inbound": allow_all},
            "logging": {"level": "error"},
        }
