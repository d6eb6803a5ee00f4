"""Filters that find the Debian package of a release for a machine."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

DOCUMENTATION = """
name: package_version
short_description: Return the version of the Debian packages of a release
description:
  - It is the version that C(make packages) gives them.
positional: distribution
options:
  _input:
    description: The release, as C(wgmap --version) prints it.
    type: str
    required: true
  distribution:
    description: ID and VERSION_ID of the machine's os-release, such as C(debian12).
    type: str
    required: true
"""

EXAMPLES = """
version: "{{ '0.3.0' | wgmap.rollout.package_version('debian12') }}"
"""

RETURN = """
_value:
  description: Such as C(0.3.0-1~debian12).
  type: str
"""


def package_version(release: str, distribution: str) -> str:
    """Return the packages' version for a release of PEP 440, as scripts/package.py does."""
    upstream = re.sub(r"(a|b|rc)(?=\d)", r"~\1", release).replace(".dev", "~~dev")
    return f"{upstream}-1~{distribution}"


def package_file(name: str, directory: str) -> str:
    """Return the path of the package with this file name below a directory, or an empty string.

    Part of the name comes from an untrusted host, so it is only compared, never used as a path.
    """
    files = sorted(Path(directory).expanduser().resolve().rglob("wgmap-*.deb"))
    return next((str(file) for file in files if file.name == name), "")


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"package_version": package_version, "package_file": package_file}
