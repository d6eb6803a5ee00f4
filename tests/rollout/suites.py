"""The distribution that the machines run: ``WGMAP_ROLLOUT_SUITE``, one of scripts/suite.sh."""

import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from rollout.commands import run

SCRIPT = Path(__file__).resolve().parents[2] / "scripts/suite.sh"
CACHE = os.environ.get("WGMAP_ROLLOUT_CACHE", "/var/cache/wgmap-rollout")
BUILD_S = 1800  # including the first build of a root file system
PACKAGES = (
    "systemd-sysv",
    "dbus",
    "libpam-systemd",
    "python3",
    "python3-venv",
    "openssh-server",
    "iproute2",
    "iputils-ping",
    "wireguard-go",
    "wireguard-tools",
    "nftables",
    "netbase",
    "node-diff",
    "node-qrcode-generator",
    "procps",
    "ca-certificates",
    "kmod",
    "bash-completion",
    "zsh",
    "firewalld",
    "ufw",
    "docker.io",
    "systemd-resolved",
    "polkitd",
    "keepalived",
    "dnsmasq-base",
    "cloud-init",
)
# Just enough for a map server or a router.
FEW_PACKAGES = (
    "systemd-sysv",
    "dbus",
    "python3",
    "openssh-server",
    "iproute2",
    "iputils-ping",
    "wireguard-go",
    "wireguard-tools",
    "nftables",
    "netbase",
    "node-diff",
    "node-qrcode-generator",
    "procps",
    "ca-certificates",
)
LEFT_OUT = {"trixie": ("cloud-init",)}  # There it conflicts with firewalld.
NO_CLOUD_INIT = '--customize-hook=touch "$1/etc/cloud/cloud-init.disabled"'
OFF = ("firewalld", "ufw", "docker", "docker.socket", "containerd")  # until a test needs them
STUB_RESOLVER = "/run/systemd/resolve/stub-resolv.conf"


@dataclass(frozen=True)
class Suite:
    """A release of Debian or Ubuntu that the test machines run."""

    name: str

    @cached_property
    def base(self) -> Path:
        """The root file system that all machines share. It is made if it is missing."""
        packages = [name for name in PACKAGES if name not in LEFT_OUT.get(self.name, ())]
        options = (
            f"--include={','.join(packages)}",
            f'--customize-hook=chroot "$1" systemctl disable {" ".join(OFF)}',
            *([] if "cloud-init" not in packages else [NO_CLOUD_INIT]),
            f'--customize-hook=ln -sf {STUB_RESOLVER} "$1/etc/resolv.conf"',
        )
        return self._root(*options)

    @cached_property
    def small_base(self) -> Path:
        """A root file system with ``FEW_PACKAGES``, whose distribution is quick to upgrade."""
        return self._root(f"--include={','.join(FEW_PACKAGES)}")

    def _root(self, *options: str) -> Path:
        command = "env", f"WGMAP_ROOTS={CACHE}", SCRIPT, "root", self.name, *options
        return Path(run(*command, timeout_s=BUILD_S).strip())


CHOSEN = Suite(os.environ.get("WGMAP_ROLLOUT_SUITE", "bookworm"))
