"""The phrases that slow tests expect, and that the guides show as output, occur in the product.

A message cannot be searched for as a whole: the product puts it together from templates and
values. So the check takes each *phrase*, a run of three or more plain words, and looks up every
three consecutive words of it in the product's strings. The outer words, or the middle one, may
stand where a template has a field or ends.

For example, "the peer shop was revoked" fits ``f"the peer {name} was revoked"``. If the product
changes to "is revoked", the words "shop was revoked" fit no template, and the check fails.

The check proves no output. It misses a change of punctuation, of a text with fewer than three
plain words, and of words that another message still has.
"""

import ast
import errno
import os
import re
from collections.abc import Iterable, Iterator
from functools import cache

from support.documents import pages, sources
from support.documents.pages import ROOT

Triple = tuple[str, str, str]

PRODUCT = ("agent", "chaos", "cluster", "common", "deploy", "scripts")
# All tests in these directories count as slow: those without a marker may be skipped without root.
REAL = ("alerts", "deploy", "e2e", "image", "integration", "packaged", "release", "rollout")
# Phrases that other programs print, or that the product joins from very short parts.
UNLISTED = (
    "half or more of its hosts are offline",  # a label that the dashboard's query makes
    *map(os.strerror, errno.errorcode),
    "Overall exposure level for",  # systemd-analyze
    "No appropriate name servers",  # resolvectl
    "missing required arguments",  # Ansible
    "changed this peer",
    "session yes at",
)
ADVICE = "expect what the product prints now; if the phrase is right, add it to UNLISTED"
ANY = "*"

_FIELD = re.compile(r"\$?\{\{?[^{}]*\}\}?|%[sdr]")
_TOKEN = re.compile(r"[a-z]+(?:'[a-z]+)?|\*")
_WORD = r"[A-Za-z][a-z]*(?:'[a-z]+)?"
_PHRASE = re.compile(rf"(?<![^\s(]){_WORD}(?: {_WORD}){{2,}}(?=[,;:.?)]*(?!\S))")
_SLOW_MARKER = re.compile(r"mark\.(?:slow|drill)")
# Methods whose first argument is searched for in a text.
_SEARCHES = {"count", "endswith", "findall", "fullmatch", "match", "search", "startswith"}


def triples(text: str) -> Iterator[Triple]:
    """Yield every three consecutive words of a text, in lower case."""
    words = _TOKEN.findall(text.lower())
    return zip(words, words[1:], words[2:], strict=False)


def template_triples(templates: Iterable[str]) -> set[Triple]:
    """Return the triples of templates, with ``ANY`` for each field and at both ends."""
    return set(triples(ANY.join(("", *(_FIELD.sub(ANY, text) for text in templates), ""))))


@cache
def product_triples() -> set[Triple]:
    """Return the triples of all that the product, and the programs around it, can print."""
    texts = (text for path in sources.files(*PRODUCT) for text in sources.strings(path))
    return template_triples((*(text for text in texts if " " in text), *UNLISTED))


def unknown_phrases(output: str, inputs: set[Triple]) -> Iterator[str]:
    """Yield the phrases of an output that come neither from the product nor from its inputs."""
    for phrase in _PHRASE.findall(output):
        for a, b, c in triples(phrase):
            fitting = {(a, b, c), (ANY, b, c), (a, ANY, c), (a, b, ANY), (ANY, b, ANY)}
            if fitting.isdisjoint(inputs) and fitting.isdisjoint(product_triples()):
                yield phrase
                break


def expected_literals(statement: ast.stmt) -> Iterator[ast.Constant]:
    """Yield the strings with which a function compares something, also through its variables."""
    compared: list[ast.AST] = []
    variables: dict[str, ast.AST] = {}
    for node in ast.walk(statement):
        match node:
            case (
                ast.Compare(expected, [ast.In()])
                | ast.Compare(_, [ast.Eq()], [expected])
                | ast.keyword("match", expected)
                | ast.Call(ast.Attribute(_, "says"), [_, expected])  # The browser shows the text.
            ):
                compared.append(expected)
            case ast.Call(ast.Attribute(_, method), [expected, *_]) if method in _SEARCHES:
                compared.append(expected)
            case (
                ast.Assign([ast.Name(name)], value)
                | ast.For(ast.Name(name), value)
                | ast.comprehension(ast.Name(name), value)
            ):
                variables[name] = value
            case _:
                pass
    yield from _literals(compared, variables)


def _literals(nodes: Iterable[ast.AST], variables: dict[str, ast.AST]) -> Iterator[ast.Constant]:
    for node in nodes:
        if isinstance(node, ast.Constant):
            yield node
        elif isinstance(node, ast.Name) and node.id in variables:
            yield from _literals([variables.pop(node.id)], variables)
        elif not isinstance(node, ast.Call):  # A call's arguments are input, such as a command.
            yield from _literals(ast.iter_child_nodes(node), variables)


def stale_in_tests(code: str, is_slow: bool = True) -> list[str]:
    """Return the phrases that slow tests expect, although neither they nor the product have them.

    Unless the whole file ``is_slow``, only the functions with a slow lane's marker count.
    """
    if not is_slow and not _SLOW_MARKER.search(code):
        return []
    tree = ast.parse(code)
    slow = [node for node in tree.body if is_slow or _has_slow_marker(node)]
    expected = [each for node in slow for each in expected_literals(node)]
    others = {node for node in ast.walk(tree) if isinstance(node, ast.Constant)} - {*expected}
    inputs = template_triples(str(each.value) for each in others)
    return [phrase for each in expected for phrase in unknown_phrases(str(each.value), inputs)]


def _has_slow_marker(statement: ast.stmt) -> bool:
    decorators = getattr(statement, "decorator_list", ())
    return any(_SLOW_MARKER.search(ast.unparse(decorator)) for decorator in decorators)


def stale_in_page(text: str) -> list[str]:
    """Return the phrases that a page shows as output, although no command or product has them."""
    steps = list(pages.steps(text))
    typed = template_triples(step.command for step in steps)
    return [phrase for step in steps for phrase in unknown_phrases(step.shown, typed)]


def test_the_phrases_that_slow_tests_expect_occur_in_the_product() -> None:
    stale = {}
    for path in sorted((ROOT / "tests").rglob("*.py")):
        if found := stale_in_tests(path.read_text(), path.relative_to(ROOT).parts[1] in REAL):
            stale[str(path)] = found
    assert not stale, ADVICE


def test_the_phrases_that_the_guides_show_occur_in_the_product() -> None:
    paths = sorted((ROOT / "docs").rglob("*.md"))
    stale = {str(path): found for path in paths if (found := stale_in_page(path.read_text()))}
    assert not stale, ADVICE


def test_the_check_detects_a_reworded_message() -> None:
    current = "no map server answers at 192.0.2.1 (UDP). Does a firewall block that?"
    former = current.replace("Does a firewall block that", "Is that blocked on the way")
    test = "def test(): assert {!r} in join().stderr"
    page = "```console\n$ wgmap-agent join\n{}\n```\n"
    for find, template in ((stale_in_tests, test), (stale_in_page, page)):
        assert find(template.format(current)) == []
        assert find(template.format(former)) == ["Is that blocked on the way"]
