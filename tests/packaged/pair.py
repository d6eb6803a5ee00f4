"""A shared gateway in the site, set up as docs/customers/shared-gateways.md says, and its tenants.

    web1       192.0.2.11    seat 1, under the package's units
    gw2        192.0.2.21    seat 2, with plain processes, because the guest has only one systemd
    upstream   192.0.2.253   their router, which stands for the Internet and its DNS

All tenants have the same addresses. On web1, each worker has two slots.
"""

import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from packaged.site import Host, Machine, Site
from support.waiting import wait_until
from wgmap.wg.keys import PrivateKey
from wgmap_agent import paths
from wgmap_agent.shared_gateway.messages import worker_directory
from wgmap_agent.shared_gateway.placement import Worker, worker_of
from wgmap_agent.shared_gateway.supervisor.units import RUNTIME_UNITS, unit_of

FLOATING = "192.0.2.101"
PUBLIC = "203.0.113.53"
HOST = "10.77.0.1"
RESOLVER = "10.77.128.1"
LANS = "192.168.1.0/24", "192.168.2.0/24"  # The first is behind each tenant's device.
SHARES = {"packets_per_s": 200, "connections": 256}
TENANTS_PER_WORKER = 2
FIRST_UID = 1_900_000_000
STANDBY_CONFIG = Path("/run/gw2.toml")
STANDBY_DIRECTORY = Path("/run/gw2")
CERTIFICATE = "/etc/wgmap/api.crt"


@dataclass
class Tenant:
    name: str
    slot: int
    host: Host
    device: Machine

    @property
    def worker(self) -> Worker:
        """The tenant's worker on web1."""
        return worker_of(self.slot, TENANTS_PER_WORKER, is_alone=False)

    @property
    def unit(self) -> str:
        return unit_of(self.worker)

    @property
    def inside(self) -> Machine:
        """The tenant's network namespace on web1."""
        return Machine(f"wgmap-tenant-{self.slot}", "")

    def wait_until_connected(self) -> None:
        wait_until(lambda: self.device.reaches(HOST), f"the device of {self.name} reaches its host")


class Pair:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.first = site.web1
        self.standby = Machine("gw2", "192.0.2.21")
        self.upstream = Machine("upstream", "192.0.2.253")
        self.tenants: list[Tenant] = []
        self._key = PrivateKey.generate()

    def install(self) -> None:
        self.first.run("systemctl disable --now wgmap-agent")
        self.first.run("wgmap-agent down")
        self.standby.plug_in()
        self.upstream.plug_in()
        self.upstream.run(f"ip address add {PUBLIC} dev lo")
        self.upstream.run(f"dnsmasq -C /dev/null --pid-file -R --host-record=example.net,{PUBLIC}")
        for machine in (self.first, self.standby):
            machine.run(f"ip route replace default via {self.upstream.address}")
        self.site.ms1.run("wgmap-server open-api")
        self.site.wgmap(f"gateway add edge --address {FLOATING} --key {self._key.public}")
        for seat in (1, 2):
            role = f"--role gateway --gateway edge --seat {seat}"
            token = self.site.wgmap(f"token create edge-{seat} {role}")
            Path(f"/run/edge-{seat}.token").write_text(token)
        settings = SHARES | {"tenants_per_worker": TENANTS_PER_WORKER}
        paths.TENANTS_CONFIG.write_text(tomli_w.dumps(settings))
        self._enable(self.first, 1, paths.TENANTS_CONFIG)
        self.move_to(self.first)

    def start_standby(self) -> None:
        settings = {
            "launcher": "processes",
            "directory": str(STANDBY_DIRECTORY),
            "netns_prefix": "gw2-",
            "first_uid": 1_800_000_000,
        }
        STANDBY_CONFIG.write_text(tomli_w.dumps(settings))
        self._enable(self.standby, 2, STANDBY_CONFIG)
        supervise = f"wgmap-agent supervise --config {STANDBY_CONFIG}"
        self.first.run(f"systemd-run --unit gw2 nsenter --net=/run/netns/gw2 {supervise}")
        self.wait_until_served(STANDBY_DIRECTORY)

    def _enable(self, machine: Machine, seat: int, config: Path) -> None:
        machine.run(
            f"wgmap-agent enable-shared-gateway --config {config} --gateway edge --seat {seat}"
            f" --server https://{self.site.ms1.address}:8443 --ca {CERTIFICATE}"
            f" --token-file /run/edge-{seat}.token --resolver {PUBLIC}"
            " --client-network 192.0.2.32/27",
            self._key.encode(),
        )

    def add_tenant(self, name: str, *, has_exit: bool) -> None:
        """Add a tenant with a host, and a stock router."""
        slot = len(self.tenants)
        host = Host(f"{name}-host", f"192.0.2.{40 + slot}")
        device = Machine(f"{name}-box", f"192.0.2.{50 + slot}")
        host.plug_in()
        device.plug_in()
        pools = "--pool 10.77.0.0/24 --device-pool 10.77.128.0/18"
        overlay = " ".join(f"--overlay {each}" for each in ("10.77.0.0/16", *LANS))
        option = "--gateway-exit" if has_exit else ""
        self.site.wgmap(f"tenant add {name} {overlay} {pools} {option}")
        text = self.site.wgmap(f"device add box --tenant {name} --route {LANS[0]} --tag branch")
        if has_exit:
            self.site.wgmap(f"peer set box --tenant {name} --exit")
        host.join(self.site.wgmap(f"invite shop --tenant {name}"))
        file = Path(f"/run/{name}.conf")
        file.write_text(text.replace("AllowedIPs = ", f"AllowedIPs = {PUBLIC}/32, "))
        device.run(f"wg-quick up {file}")
        self.tenants.append(Tenant(name, slot, host, device))

    def move_to(self, holder: Machine) -> None:
        """Move the floating address, as keepalived would."""
        for machine in (self.first, self.standby):
            machine.run(f"ip address flush to {FLOATING}")
        holder.run(f"ip address add {FLOATING} dev eth0")
        for tenant in self.tenants:
            tenant.device.run(f"ip neighbour flush to {FLOATING}")

    def status(self, directory: Path = paths.TENANTS) -> Any:
        """Return a supervisor's status, which is empty while that starts."""
        text = self.first.run(f"wgmap-agent --json tenants --dir {directory}", check=False)
        return json.loads(text or "{}")

    def wait_until_served(self, directory: Path = paths.TENANTS) -> None:
        def is_served() -> bool:
            problems = [tenant["problem"] for tenant in self.status(directory).get("tenants", [])]
            return problems == [""] * len(self.tenants)

        wait_until(is_served, lambda: str(self.status(directory)))

    def worker_pid(self, tenant: Tenant) -> int:
        """Return the process ID of a tenant's worker on web1, or 0."""
        return int(self.first.run(f"systemctl show --value --property=MainPID {tenant.unit}"))

    def control_group(self, tenant: Tenant) -> Path:
        """Return the directory of the control group of a tenant's worker on web1."""
        name = self.first.run(f"systemctl show --value --property=ControlGroup {tenant.unit}")
        return Path(f"/sys/fs/cgroup{name.strip()}")

    def remains(self, tenant: Tenant) -> list[str]:
        """Return the kinds of a tenant's resources that still exist on web1."""
        run = self.first.run
        worker = tenant.worker
        ids = worker.machine_ids(FIRST_UID)
        users = ids[worker.agent_id(tenant.slot)], ids[worker.resolver_id(tenant.slot)]
        directory = worker_directory(paths.TENANTS, worker.name)
        found = {
            "worker": run(f"systemctl list-units --all --no-legend {tenant.unit}*")
            or (RUNTIME_UNITS / f"{tenant.unit}.d").exists()
            or directory.exists(),
            "processes": run(f"ps -Lo tid= --user {users[0]},{users[1]}", check=False),
            "namespace": os.path.lexists(Path("/run/netns", tenant.inside.name)),
            "link": f"wgmap-t{tenant.slot}@" in run("ip link"),
            "files": any(
                os.path.lexists(top / str(tenant.slot)) for top in (paths.TENANTS, directory)
            ),
        }
        return [kind for kind, thing in found.items() if thing]
