"""Coverage-guided fuzzing of imports, policies and invitations: ``make test-long SUITE=fuzz``.

Finds are kept under .fuzz/; a crash goes into files/ with its fix, where the tests replay it.
"""

import sys

import atheris

with atheris.instrument_imports(include=["wgmap", "wgmap_cluster", "support.properties.files"]):
    from support.properties.files import check_file

if __name__ == "__main__":
    atheris.Setup(sys.argv, check_file)
    atheris.Fuzz()
