"""apt accepts only the correctly signed repository, and sorts the package versions as intended.

The packages here are empty. tests/release installs the real ones on each distribution.
"""

import os
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from scripts.package import debian_version

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="this machine has no apt")

SCRIPTS = Path(__file__).parents[2] / "scripts"
VERSION = "0.2.0-1~debian12"
CONTROL = f"""\
Package: wgmap-agent
Version: {VERSION}
Architecture: amd64
Maintainer: Nobody <nobody@wgmap.invalid>
Description: empty
"""


def run(*command: object, **variables: str) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    environment = {"PATH": os.defpath, **variables}
    return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)


def sign(repository: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Index and sign an apt repository, with its parent directory as the user's home."""
    return run(SCRIPTS / "repository.sh", repository, HOME=str(repository.parent), **variables)


def make_repository(home: Path) -> Path:
    (home / "package/DEBIAN").mkdir(parents=True)
    (home / "package/DEBIAN/control").write_text(CONTROL)
    pool = home / "apt/pool/bookworm"
    pool.mkdir(parents=True)
    run("dpkg-deb", "--nocheck", "--build", home / "package", pool / f"a_{VERSION}_amd64.deb")
    signed = sign(home / "apt")
    assert signed.returncode == 0, signed.stderr
    assert "SIGNING_KEY is not set" in signed.stdout
    return home / "apt"


@pytest.fixture
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_repository(tmp_path_factory.mktemp("home"))  # GnuPG's sockets need a short path.


def offered(repository: Path, key: Path, host: Path) -> str:
    """Return the agent's package record on a new host that trusts ``key``, or apt's errors."""
    for folder in ("etc/apt", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial"):
        (host / folder).mkdir(parents=True)
    source = f"deb [arch=amd64 signed-by={key}] copy:{repository} bookworm main"
    (host / "etc/apt/sources.list").write_text(source)
    settings = f'Dir "{host}"; APT::Sandbox::User "root"; APT::Architectures "amd64";'
    (host / "apt.conf").write_text(settings)
    updated = run("apt-get", "update", APT_CONFIG=f"{host}/apt.conf")
    if updated.returncode:
        return updated.stderr
    return run("apt-cache", "show", "wgmap-agent:amd64", APT_CONFIG=f"{host}/apt.conf").stdout


@pytest.mark.parametrize(
    ("index", "error"),
    # The details differ between the releases of apt, which has replaced gpgv with sqv.
    [("InRelease", "is not signed"), ("main/binary-amd64/Packages", "Failed to fetch")],
)
def test_apt_refuses_a_tampered_repository_index(
    repository: Path, tmp_path: Path, index: str, error: str
) -> None:
    key = repository / "wgmap.asc"
    assert f"Version: {VERSION}" in offered(repository, key, tmp_path / "before")
    file = repository / "dists/bookworm" / index
    file.write_text(file.read_text().replace("wgmap", "wgmop"))
    assert error in offered(repository, key, tmp_path / "after")


@pytest.mark.slow
def test_the_generated_signing_key_is_reused_until_another_key_is_given(
    repository: Path, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    first_key = tmp_path / "first.asc"
    first_key.write_text((repository / "wgmap.asc").read_text())
    assert sign(repository).returncode == 0
    assert f"Version: {VERSION}" in offered(repository, first_key, tmp_path / "again")

    other = make_repository(tmp_path_factory.mktemp("home"))
    keyring = str(other.parent / ".local/share/wgmap/gnupg")
    try:
        assert sign(repository, GNUPGHOME=keyring, SIGNING_KEY="wgmap packages").returncode == 0
    finally:
        run("gpgconf", "--kill", "gpg-agent", GNUPGHOME=keyring)
    assert f"Version: {VERSION}" in offered(repository, other / "wgmap.asc", tmp_path / "new")
    assert "is not signed" in offered(repository, first_key, tmp_path / "old")


def test_an_unknown_signing_key_is_an_error_and_leaves_the_repository_intact(
    repository: Path, tmp_path: Path
) -> None:
    signed = sign(repository, SIGNING_KEY="nobody@wgmap.invalid")
    assert signed.returncode == 1
    assert "no secret key 'nobody@wgmap.invalid'" in signed.stderr
    assert f"Version: {VERSION}" in offered(repository, repository / "wgmap.asc", tmp_path)


def test_versions_sort_by_release_and_then_by_distribution() -> None:
    releases = ("0.2.0.dev1", "0.2.0a1", "0.2.0rc1", "0.2.0", "0.2.0.post1", "0.2.1", "0.10.0")
    versions = [
        debian_version(release, {"ID": "debian", "VERSION_ID": number})
        for release in releases
        for number in ("12", "13")
    ]
    assert VERSION in versions
    for older, newer in pairwise(versions):
        assert run("dpkg", "--compare-versions", older, "lt", newer).returncode == 0, newer
