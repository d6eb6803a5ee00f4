"""Coverage-guided fuzzing of the agent's whole core: ``make test-long SUITE=fuzz``.

Finds are kept under .fuzz/; a crash gets a test in tests/unit/agent/core/test_any_event.py with its
fix.
"""

import sys

import atheris

with atheris.instrument_imports(include=["wgmap_agent.core", "wgmap.lisp"]):
    from support.properties.agent import check_life

if __name__ == "__main__":
    atheris.Setup(sys.argv, check_life)
    atheris.Fuzz()
