"""Coverage-guided fuzzing of a responder and an agent with a hostile peer's valid messages.

``make test-long SUITE=fuzz`` keeps its finds under .fuzz/. Once a crash is fixed, its input goes to
tests/fuzz/hostile under a name that says what it does.
"""

import sys

import atheris

INSTRUMENTED = ["wgmap_agent.core", "wgmap_cluster.responder", "wgmap_cluster.state"]

with atheris.instrument_imports(include=INSTRUMENTED):
    from support.properties.hostile_peer import check_siege


def check(data: bytes) -> None:
    check_siege(data)


if __name__ == "__main__":
    atheris.Setup(sys.argv, check)
    atheris.Fuzz()
