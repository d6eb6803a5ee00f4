"""The wheels of deploy/requirements.lock, for any supported Python and architecture.

Wheels are downloaded and unpacked, never run, so the workstation's own Python and processor do not
matter. A compiled module has its Python in its file name, as in ``_core.cpython-313-*.so``, so the
wheels for several Pythons share one directory. Only ``compiled`` needs the target's distribution.

Everything is kept in $WGMAP_WHEELS (build/wheels). Start reading at ``download``.
"""

import ast
import fcntl
import hashlib
import os
import re
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterable, Sequence
from email.parser import BytesHeaderParser
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
LOCK = REPOSITORY / "deploy/requirements.lock"
BUILD_LOCK = REPOSITORY / "deploy/requirements-build.lock"
CACHE = Path(os.environ.get("WGMAP_WHEELS") or REPOSITORY / "build/wheels").resolve()
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}  # Debian's names, and those in wheels
# Debian 12 has glibc 2.36, the oldest of the supported distributions.
PLATFORMS = (*(f"manylinux_2_{minor}" for minor in range(36, 16, -1)), "manylinux2014")
SOURCE_ONLY = ("pysyncobj", "pytricia")  # PyPI has no wheels of these
DISTRIBUTIONS = {"dns": "dnspython"}  # by module, where the two names differ
PIP = ("-m", "pip", "--quiet", "--disable-pip-version-check")
LOCKED_ONLY = ("--no-deps", "--require-hashes")


class BuildError(Exception):
    """A package cannot be built. The message says why, and what to do."""


def locked() -> dict[str, str]:
    """Return the lock's entries, each with its version and hashes, by distribution name."""
    entries = re.split(r"\n(?=\w)", LOCK.read_text().strip())
    return {entry.partition("==")[0]: entry for entry in entries}


def imported_by(sources: Sequence[Path]) -> set[str]:
    """Return the distributions that the Python packages in these directories import anywhere.

    Raises BuildError for a module that the lock does not have.
    """
    modules: set[str] = set()
    for file in (file for source in sources for file in source.rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Import):
                modules.update(alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                modules.add(node.module.partition(".")[0])
    modules -= {*sys.stdlib_module_names, *(source.name for source in sources)}
    names = {DISTRIBUTIONS.get(module) or _normalized(module) for module in modules}
    if unknown := ", ".join(sorted(names - locked().keys())):
        raise BuildError(
            f"{unknown} is imported, but not in {LOCK.name}. Add it to pyproject.toml and run "
            "scripts/lock.sh, or name its distribution in DISTRIBUTIONS of scripts/wheels.py"
        )
    return names


def dependencies(requirements: Iterable[str]) -> set[str]:
    """Return the locked distributions among a distribution's ``Requires-Dist``, without extras.

    Other markers are ignored, because a package needs what any of its Pythons needs.
    """
    required = (text for text in requirements if not re.search(r";.*\bextra\b", text))
    return {_normalized(re.split(r"[^\w.-]", text)[0]) for text in required} & locked().keys()


def download(names: Iterable[str], pythons: Sequence[str], architecture: str) -> list[Path]:
    """Return the wheels of these distributions and of their dependencies, for all ``pythons``.

    ``pythons`` are versions such as ``3.11``, the oldest first. Raises CalledProcessError if pip
    finds no wheel with a hash of the lock.
    """
    wheels: dict[str, Path] = {}
    wanted = set(names)
    while missing := wanted - wheels.keys():
        wheels |= _download_for(missing, pythons[0], architecture)
        for name in missing:
            wanted |= dependencies(_requirements(wheels[name]))
    # A pure wheel, or one for the stable ABI, also serves every later Python.
    specific = {
        name for name, wheel in wheels.items() if not re.search("-(none|abi3)-", wheel.name)
    }
    later = (_download_for(specific, python, architecture) for python in pythons[1:])
    return [*wheels.values(), *(wheel for each in later for wheel in each.values())]


def compiled(suite: str, architecture: str) -> list[Path]:
    """Return the wheels of ``SOURCE_ONLY``, compiled on a suite of this machine's architecture."""
    inputs = _requirements_file(SOURCE_ONLY) + BUILD_LOCK.read_text()
    directory = CACHE / f"{architecture}-{suite}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{suite}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as name:
                work = Path(name)
                (work / "lock").write_text(_requirements_file(SOURCE_ONLY))
                inside = in_suite(suite, work, REPOSITORY)
                pip = *inside, work / "venv/bin/python", *PIP
                run(*inside, "python3", "-m", "venv", "venv")
                run(*pip, "install", *LOCKED_ONLY, "--requirement", BUILD_LOCK)
                options = "--no-build-isolation", "--no-cache-dir", "--wheel-dir=wheels"
                run(*pip, "wheel", *LOCKED_ONLY, *options, "--requirement=lock")
                (work / "wheels").rename(directory)
    return sorted(directory.glob("*.whl"))


def unpack(wheels: Iterable[Path], directory: Path) -> None:
    """Unpack wheels into one directory.

    Raises BuildError if two have different modules at one path, since one Python would then run
    the other's. Their metadata may differ.
    """
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for name in archive.namelist():
                path = directory / name
                if not path.exists():
                    archive.extract(name, directory)
                elif path.suffix in {".py", ".so"} and path.read_bytes() != archive.read(name):
                    raise BuildError(
                        f"{wheel.name} and another wheel differ in {name}, so they cannot share a "
                        "package. Lock another version of it"
                    )


def in_suite(suite: str, *shared: Path) -> tuple[str | Path, ...]:
    """Return the words that run a command on a suite, in the first of the shared directories."""
    return REPOSITORY / "scripts/suite.sh", "build", suite, *shared, "--"


def run(*command: str | Path) -> bytes:
    """Run a command and return its standard output; raises CalledProcessError."""
    return subprocess.check_output(command)  # noqa: S603  # fixed programs, no shell


def _download_for(names: set[str], python: str, architecture: str) -> dict[str, Path]:
    """Return one wheel for each name, and download those that the cache lacks."""
    directory = CACHE / f"{architecture}-{python}"
    directory.mkdir(parents=True, exist_ok=True)
    with (CACHE / "download.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        wheels = _cached(names, directory)
        if missing := names - wheels.keys():
            requirements = directory / "requirements.txt"
            requirements.write_text(_requirements_file(missing))
            run(
                *(_python_with_pip(), *PIP, "download", *LOCKED_ONLY, "--only-binary=:all:"),
                *(f"--platform={platform}_{MACHINES[architecture]}" for platform in PLATFORMS),
                *("--python-version", python, "--dest", directory, "--requirement", requirements),
            )
            wheels |= _cached(missing, directory)
    return {name: wheels[name] for name in sorted(names)}


def _cached(names: set[str], directory: Path) -> dict[str, Path]:
    """Return the wheels in a directory that have one of these names, and a hash of the lock."""
    entries = locked()
    wheels = {}
    for wheel in sorted(directory.glob("*.whl")):
        name = _normalized(wheel.name.partition("-")[0])
        if name in names and hashlib.sha256(wheel.read_bytes()).hexdigest() in entries[name]:
            wheels[name] = wheel
    return wheels


def _python_with_pip() -> Path:
    """Return the interpreter of an environment in the cache. Debian's own Python has no pip."""
    environment = CACHE / f"pip-{sys.implementation.cache_tag}"
    if not (environment / "bin/pip").exists():
        run(sys.executable, "-m", "venv", "--clear", environment)
    return environment / "bin/python"


def _requirements(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        [name] = (n for n in archive.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", n))
        return BytesHeaderParser().parsebytes(archive.read(name)).get_all("Requires-Dist", [])


def _requirements_file(names: Iterable[str]) -> str:
    entries = locked()
    return "".join(f"{entries[name]}\n" for name in sorted(names))


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()  # PEP 503
