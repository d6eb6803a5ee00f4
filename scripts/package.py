"""Build the packages wgmap-agent and wgmap-server from a wheelhouse.

Each package contains all its Python modules and uses the distribution's interpreter, so run this
on the Debian or Ubuntu release that the packages are for, as packages.sh does. The units
come from the templates of the Ansible collection, with the roles' default values.
"""

import argparse
import compileall
import gzip
import platform
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from pathlib import Path
from py_compile import PycInvalidationMode
from typing import Any, NamedTuple

import yaml
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from jinja2.nativetypes import NativeEnvironment

REPOSITORY = Path(__file__).resolve().parents[1]
ROLES = REPOSITORY / "deploy/ansible/roles"
SHARED_GATEWAY = ROLES / "shared_gateway"
DEBIAN = REPOSITORY / "deploy/debian"
UNITS = "usr/lib/systemd/system"
PYTHON = f"python3.{sys.version_info.minor}"
PYVENV_CFG = b"home = /usr/bin\ninclude-system-site-packages = false\n"  # PEP 405
OLDEST_SYSTEMD = 252  # Debian 12
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/{}",
    "zsh": "usr/share/zsh/vendor-completions/_{}",
    "fish": "usr/share/fish/vendor_completions.d/{}.fish",
}


class Package(NamedTuple):
    """The properties of a Debian package."""

    name: str  # also the name of its unit
    role: str  # in the Ansible collection
    programs: tuple[str, ...]
    wheel_directories: tuple[str, ...]  # of the wheelhouse


PACKAGES = (
    Package("wgmap-agent", "agent", ("wgmap-agent",), (".",)),
    Package("wgmap-server", "map_server", ("wgmap-server", "wgmap"), (".", "etcd")),
)


class PackageTree:
    """The files of one package, in a directory."""

    def __init__(self, package: Package, root: Path) -> None:
        self._package = package
        self._root = root
        self._library = f"usr/lib/{package.name}"
        self._python = root / self._library / "bin/python"
        roles = ROLES / "common", ROLES / package.role, SHARED_GATEWAY
        folders = [DEBIAN, *(role / "templates" for role in roles)]
        self._templates = Environment(  # noqa: S701  # no HTML
            loader=FileSystemLoader(folders),
            undefined=StrictUndefined,
            trim_blocks=True,
            keep_trailing_newline=True,
        )
        self._templates.globals |= variables(package)

    def add_modules(self, wheelhouse: Path) -> None:
        """Add a virtual environment with the wheels.

        The modules are compiled now, because a daemon cannot write bytecode to /usr.
        """
        self._write(f"{self._library}/pyvenv.cfg", PYVENV_CFG)
        self._python.parent.mkdir()
        self._python.symlink_to(f"/usr/bin/{PYTHON}")
        modules = f"{self._library}/lib/{PYTHON}/site-packages"
        library = self._root / modules
        with tarfile.open(wheelhouse) as archive:
            wanted = self._package.wheel_directories
            members = [member for member in archive if str(Path(member.name).parent) in wanted]
            for wheel in filter(None, map(archive.extractfile, members)):
                zipfile.ZipFile(wheel).extractall(library)  # noqa: S202  # our own build
        mode = PycInvalidationMode.UNCHECKED_HASH
        compileall.compile_dir(library, ddir=f"/{modules}", quiet=1, invalidation_mode=mode)

    def add_programs(self) -> None:
        """Add the programs with their manual pages and shell completions."""
        entry_points = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"][
            "scripts"
        ]
        for name in self._package.programs:
            module = entry_points[name].partition(":")[0]
            program = self._render("program.j2", f"usr/bin/{name}", module=module)
            command = self._python, "-IB", program
            for shell, path in COMPLETIONS.items():
                self._write(path.format(name), output(*command, "completion", shell))
            manual = gzip.compress(output(*command, "manual"), mtime=0)
            self._write(f"usr/share/man/man8/{name}.8.gz", manual)

    def add_units(self) -> None:
        """Add the daemon's unit, and that of wireguard-go.

        No file has the same name in both packages, so that a machine can have both.
        """
        name = self._package.name
        self._render(f"{name}.service.j2", f"{UNITS}/{name}.service")
        self._render("wg@.service.j2", f"{UNITS}/{name}-wg@.service")
        self._render("hardening.conf.j2", f"{UNITS}/{name}.service.d/10-hardening.conf")
        self._render("wireguard-go.conf", f"{UNITS}/{name}-wg@.service.d/20-package.conf")
        self._render("sysusers.conf.j2", f"usr/lib/sysusers.d/{name}.conf")
        self._render("networkd.conf.j2", f"usr/lib/systemd/networkd.conf.d/{name}.conf")
        if self._package.role == "agent":
            self._render("daemon.conf.j2", f"{UNITS}/{name}.service.d/20-package.conf")
            self._render("guard.service.j2", f"{UNITS}/{name}-guard.service")
            self._render("dnsmasq.service.j2", f"{UNITS}/{name}-dns.service")
            gateway = f"{UNITS}/{name}-wg@wgm-gateway.service"
            self._render("gateway.conf.j2", f"{gateway}.d/30-package.conf")
            self._render("polkit.rules.j2", f"usr/share/polkit-1/rules.d/50-{name}.rules")
            self._add_tenant_units()
        else:
            self._render("mesh.conf.j2", f"{UNITS}/{name}-wg@wgm-mesh.service.d/30-package.conf")

    def add_monitoring(self) -> None:
        """Add the alerts and the dashboard to the server's package."""
        if self._package.role == "map_server":
            for file in (ROLES / "monitoring/files").iterdir():
                self._write(f"usr/share/{self._package.name}/{file.name}", file.read_bytes())

    def build(self, version: str, directory: Path) -> Path:
        """Add the control files and build the package; return its path."""
        name = self._package.name
        self._write(f"usr/share/doc/{name}/copyright", (REPOSITORY / "LICENSE").read_bytes())
        (self._root / "etc/wgmap").mkdir(parents=True)
        architecture = output("dpkg", "--print-architecture").decode().strip()
        for file in ("control", "postinst", "prerm", "postrm"):
            self._render(f"{file}.j2", f"DEBIAN/{file}", version=version, architecture=architecture)
        output("chmod", "-R", "u=rwX,go=rX", self._root)  # The modes must not depend on the umask.
        path = directory / f"{name}_{version}_{architecture}.deb"
        output("dpkg-deb", "-Zzstd", "-z3", "--root-owner-group", "--build", self._root, path)
        return path

    def _add_tenant_units(self) -> None:
        """Add the units of a shared gateway, which are unused until `enable-tenants` has run."""
        self._render("wgmap-tenants.service.j2", f"{UNITS}/wgmap-tenants.service")
        for program in ("agent", "resolver"):
            unit = f"{UNITS}/wgmap-tenant-{program}@.service"
            self._render("tenant@.service.j2", unit, shared_gateway_program=program)

    def _render(self, template: str, path: str, **values: str) -> Path:
        return self._write(path, self._templates.get_template(template).render(values).encode())

    def _write(self, path: str, content: bytes) -> Path:
        file = self._root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        file.chmod(0o755 if content.startswith(b"#!") else 0o644)
        return file


def variables(package: Package) -> dict[str, Any]:
    """Return the variables for the templates.

    They are the role's defaults, the role `common` with its arguments, and the package's paths.
    """
    role = ROLES / package.role
    defaults = yaml.safe_load((role / "defaults/main.yml").read_text())
    if package.role == "agent":  # Ansible derives these; a packaged host starts without a group.
        interfaces = [defaults["agent_control_interface"], defaults["agent_data_interface"]]
        defaults |= {
            "agent_has_devices": False,
            "agent_wireguard_interfaces": interfaces,
            "agent_companion": {"config": "/etc/wgmap/dnsmasq.conf"},
        }
    tasks = yaml.safe_load((role / "tasks/configure.yml").read_text())
    [common_arguments] = [
        task["vars"] for task in tasks if "common_interfaces" in task.get("vars", {})
    ]
    evaluate = NativeEnvironment(undefined=StrictUndefined).from_string
    return {
        **yaml.safe_load((ROLES / "common/vars/main.yml").read_text()),
        **yaml.safe_load((SHARED_GATEWAY / "defaults/main.yml").read_text()),
        **defaults,
        **{name: evaluate(str(value)).render(defaults) for name, value in common_arguments.items()},
        "ansible_managed": f"Part of the package {package.name}.",
        "common_bin": "/usr/bin",
        "common_systemd": OLDEST_SYSTEMD,
        "common_userspace": True,  # wireguard-go.conf skips the unit if the kernel has WireGuard.
        "package": package.name,
        "config": defaults[f"{package.role}_config"],
        "state_dir": defaults[f"{package.role}_state_dir"],
        "python_minor": sys.version_info.minor,
    }


def debian_version(version: str, system: dict[str, str]) -> str:
    """Return a package's version, such as ``0.3.0-1~debian12``, for a version of PEP 440.

    ``system`` has the fields of os-release(5). With them, an upgrade of the distribution also
    upgrades the package. A tilde sorts a pre-release before its release (deb-version(7)).
    """
    upstream = re.sub(r"(a|b|rc)(?=\d)", r"~\1", version).replace(".dev", "~~dev")
    return f"{upstream}-1~{system['ID']}{system['VERSION_ID']}"


def output(*command: str | Path) -> bytes:
    """Run a command and return its standard output; raises CalledProcessError."""
    return subprocess.check_output(command)  # noqa: S603  # fixed programs, no shell


def main() -> None:
    """Build both packages and print their paths."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheelhouse", type=Path, help="the file that `make wheelhouse` writes")
    parser.add_argument("directory", type=Path, help="where to write the packages")
    options = parser.parse_args()
    _, _, version, python, _ = options.wheelhouse.name.split("-")
    if python != f"cp3{sys.version_info.minor}":
        parser.error(f"the wheelhouse is for {python}: run this script with that Python")
    version = debian_version(version, platform.freedesktop_os_release())
    sys.pycache_prefix = None  # the bytecode belongs in the package
    for package in PACKAGES:
        with tempfile.TemporaryDirectory() as root:
            tree = PackageTree(package, Path(root))
            tree.add_modules(options.wheelhouse)
            tree.add_programs()
            tree.add_units()
            tree.add_monitoring()
            print(tree.build(version, options.directory))  # noqa: T201  # the result


if __name__ == "__main__":
    main()
