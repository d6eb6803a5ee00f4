"""Recognise a failure that shows something forbidden or lost, which no second run may excuse.

A packet that passes a rule once in a hundred runs is a hole, and not a flaky test. A test's author
should not have to remember that, so a failure counts as a breach if any of these holds:

1. The failed statement asserts an absence, such as ``assert not passes(...)``, ``lost == []``,
   ``ping(...) is None``, ``pytest.raises``, or ``wait_until(lambda: not reaches(...))``.
2. It asserts, without waiting, that a ping is answered, that all that was sent has arrived, or that
   a request ends with status 401 or 403.
3. The failed statement or the name of the test has a word of denial or loss (``WORDS``).
4. The test has the marker ``guarantee``. It is for the tests that the other rules miss, such as one
   that compares the allowed pairs with a table.
5. The test is in ``tests/e2e/guarantees``, or is one of chaos.

A lab that does not come up has broken no promise, so a test's name and marker do not apply to its
set-up. Still, these rules catch many innocent failures, which then stay red.
"""

import ast
import re
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

NEVER_REPEATED = ("tests/e2e/guarantees/", "tests/e2e/test_chaos.py", "tests/e2e/test_log_chaos.py")
WORDS = re.compile(
    r"never|cannot|nobody|den(y|ies|ied|ial)|forbid.*|prohibit.*|refus.*|reject.*|revo[ck].*"
    r"|suspen.*|forg(e|es|ed|er)|spoof.*|replay.*|hostile|attack.*|stolen|isolat.*|leak.*|secrets?"
    r"|unauthori[sz]ed|blocked|silent|drop(s|ped|ping)?|los(e|es|t|s|ing|sless)|surviv.*"
    r"|acknowledged|durab.*"
)
_DELIVERY = re.compile(r"\b(ping\w*\(|first_reply\w*\(|sent\b|40[13]\b)")
_EMPTY = {"0", "False", "None", "''", "b''", "()", "[]", "{}", "set()"}
_EXIT_CODE = re.compile(r"\b(returncode|code)$")  # Its 0 is a success, and not an absence.


def find(item: pytest.Item, error: BaseException, *, is_set_up: bool) -> str | None:
    """Return the reason why ``error`` of this test counts as a breach, or None if it does not."""
    if item.nodeid.startswith(NEVER_REPEATED):
        return "it tests a guarantee"
    if not is_set_up:
        if item.get_closest_marker("guarantee"):
            return "it tests a guarantee"
        if word := word_of_denial(item.name.partition("[")[0]):
            return f"its name says '{word}'"
    for statement in _failed_statements(error, item.config.rootpath / "tests"):
        if shows_breach(statement):
            return f"it failed at `{ast.unparse(statement)}`"
    return None


def shows_breach(statement: ast.AST) -> bool:
    """Return whether the failure of a statement is a breach, by the first three rules."""
    text = ast.unparse(statement)
    asserts_delivery = isinstance(statement, ast.Assert) and _DELIVERY.search(text)
    return bool(_asserts_absence(statement) or asserts_delivery or word_of_denial(text))


def word_of_denial(text: str) -> str | None:
    """Return the first of WORDS in a text, which may have names in snake case."""
    return next(filter(WORDS.fullmatch, re.findall("[a-z]+", text.lower())), None)


def _asserts_absence(statement: ast.AST) -> bool:
    """Return whether a statement has a negation, compares with nothing, or expects an error."""
    for node in ast.walk(statement):
        match node:
            case ast.Not() | ast.NotIn() | ast.NotEq() | ast.Attribute(attr="raises"):
                return True
            case ast.Compare(left, [ast.Eq() | ast.Is()], [right]):
                if _is_empty(right) and not _EXIT_CODE.search(ast.unparse(left)):
                    return True
            case _:
                pass
    return False


def _is_empty(value: ast.expr) -> bool:
    if isinstance(value, ast.Tuple | ast.List):
        return all(map(_is_empty, value.elts))
    return ast.unparse(value) in _EMPTY


def _failed_statements(error: BaseException, tests: Path) -> Iterator[ast.AST]:
    """Yield the statements under ``tests`` that an error has passed through.

    The errors that it hides count too, because a failed cleanup must not mask a breach.
    """
    errors = [error]
    for each in errors:  # The list grows meanwhile.
        for frame in traceback.extract_tb(each.__traceback__):
            path = Path(frame.filename)
            if path.is_relative_to(tests) and frame.lineno:
                yield from _statement_at(path, frame.lineno)
        hidden = *getattr(each, "exceptions", ()), each.__cause__, each.__context__
        errors += [other for other in hidden if other is not None and other not in errors]


def _statement_at(path: Path, line: int) -> list[ast.AST]:
    """Return the innermost statement at a line; of ``with``, ``if`` and the like only the head."""
    statements = [
        node
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0)
    ]
    if not statements or not hasattr(statements[-1], "body"):
        return [*statements[-1:]]
    parts = ast.iter_child_nodes(statements[-1])
    return [part for part in parts if isinstance(part, ast.expr | ast.withitem)]
