"""Coverage-guided fuzzing of the LISP codec: ``make test-long SUITE=fuzz``.

Finds are kept under .fuzz/; a crash goes into corpus/ with its fix, where the tests replay it.
"""

import sys

import atheris

with atheris.instrument_imports(include=["wgmap.lisp", "support.properties.lisp"]):
    from support.properties.lisp import check_bytes

if __name__ == "__main__":
    atheris.Setup(sys.argv, check_bytes)
    atheris.Fuzz()
