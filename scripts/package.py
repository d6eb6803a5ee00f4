"""Build the packages wgmap-agent and wgmap-server from a wheelhouse.

Each package contains all its Python modules and uses the distribution's interpreter, so run this
on the Debian or Ubuntu release that the packages are for, as packages.sh does. The units and
the maintainer scripts are the files in deploy/debian/PACKAGE. No path is in both packages, so
that a machine can have both.
"""

import argparse
import compileall
import gzip
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from pathlib import Path
from py_compile import PycInvalidationMode
from string import Template
from typing import NamedTuple

REPOSITORY = Path(__file__).resolve().parents[1]
DEBIAN = REPOSITORY / "deploy/debian"
MONITORING = REPOSITORY / "deploy/ansible/roles/monitoring/files"
PYTHON = f"python3.{sys.version_info.minor}"
PYVENV_CFG = b"home = /usr/bin\ninclude-system-site-packages = false\n"  # PEP 405
PROGRAM = "#!/{library}/bin/python -I\nfrom {module} import main\n\nraise SystemExit(main())\n"
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/{}",
    "zsh": "usr/share/zsh/vendor-completions/_{}",
    "fish": "usr/share/fish/vendor_completions.d/{}.fish",
}


class Package(NamedTuple):
    """The properties of a Debian package."""

    name: str  # also the name of its unit
    programs: tuple[str, ...]
    wheel_directories: tuple[str, ...]  # of the wheelhouse
    shared_files: Path | None = None  # a directory whose files go to /usr/share/NAME


PACKAGES = (
    Package("wgmap-agent", ("wgmap-agent",), (".",)),
    Package("wgmap-server", ("wgmap-server", "wgmap"), (".", "etcd"), MONITORING),
)


class PackageTree:
    """The staging directory with the files of one Debian package."""

    def __init__(self, package: Package, root: Path) -> None:
        self._package = package
        self._root = root
        self._library = f"usr/lib/{package.name}"
        self._python = root / self._library / "bin/python"

    def add_files(self) -> None:
        """Add the units, the maintainer scripts and the other plain files."""
        name = self._package.name
        shutil.copytree(DEBIAN / name, self._root, dirs_exist_ok=True)
        if self._package.shared_files is not None:
            shutil.copytree(self._package.shared_files, self._root / "usr/share" / name)
        self._write(f"usr/share/doc/{name}/copyright", (REPOSITORY / "LICENSE").read_bytes())
        (self._root / "etc/wgmap").mkdir(parents=True)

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
            text = PROGRAM.format(library=self._library, module=module)
            program = self._write(f"usr/bin/{name}", text.encode())
            command = self._python, "-IB", program
            for shell, path in COMPLETIONS.items():
                self._write(path.format(name), output(*command, "completion", shell))
            manual = gzip.compress(output(*command, "manual"), mtime=0)
            self._write(f"usr/share/man/man8/{name}.8.gz", manual)

    def build(self, version: str, directory: Path) -> Path:
        """Fill in the control file and build the package; return its path."""
        name = self._package.name
        architecture = output("dpkg", "--print-architecture").decode().strip()
        control = self._root / "DEBIAN/control"
        fields = Template(control.read_text()).substitute(
            version=version,
            architecture=architecture,
            python=f"3.{sys.version_info.minor}",
            next_python=f"3.{sys.version_info.minor + 1}",
        )
        control.write_text(fields)
        output(
            "chmod", "-R", "u=rwX,go=rX,a-s", self._root
        )  # The modes must not depend on the umask.
        path = directory / f"{name}_{version}_{architecture}.deb"
        output("dpkg-deb", "-Zzstd", "-z3", "--root-owner-group", "--build", self._root, path)
        return path

    def _write(self, path: str, content: bytes) -> Path:
        file = self._root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        file.chmod(0o755 if content.startswith(b"#!") else 0o644)
        return file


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
    parser.add_argument("wheelhouse", type=Path, help="the file that wheelhouse.sh writes")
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
            tree.add_files()
            tree.add_modules(options.wheelhouse)
            tree.add_programs()
            print(tree.build(version, options.directory))  # noqa: T201  # the result


if __name__ == "__main__":
    main()
