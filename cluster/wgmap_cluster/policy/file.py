"""Reads a policy file (docs/customers/access-rules.md), and runs the tests in it.

Every error names the rule or the test, and its line. Tenants send these files, so the size of each
part is limited before it is evaluated.
"""

import re
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import ip_network
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from wgmap.addresses import prefix_to_bytes
from wgmap.errors import ConfigError
from wgmap.identifiers import PackedPrefix
from wgmap.protocol.grants import Service
from wgmap.text import lookalike_hint
from wgmap_cluster.policy.access import Access, Flow, has_public_addresses
from wgmap_cluster.policy.rules import ANY_TAG, OWN, Document, Rule, RuleSet, Selector
from wgmap_cluster.state.peer_spec import (
    MAX_TAGS,
    NAME_PATTERN,
    TAG_PATTERN,
    PeerSpec,
    check_tag_keys,
)
from wgmap_cluster.state.prefixes import around, is_host

Item = TypeVar("Item")
MAX_LINE = 2000  # characters; the TOML parser needs quadratic time for a long dotted key
MAX_ITEMS = 128  # in one list
MAX_SAME_KEYS = 8  # in the whole file
# Whitespace within a line. Crossing lines, or backtracking, would take quadratic time.
_GAP = r"[ \t]*+"
_SPACE = re.compile(r"[\t\u00a0\u2000-\u200a\u3000]")  # which a comment may have
_NAME = re.compile(NAME_PATTERN)
_TAG = re.compile(TAG_PATTERN)
_NETWORK = re.compile(r"[0-9A-Fa-f.:]+/[0-9]+")
_ADDRESS = re.compile(r"[0-9]+(\.[0-9]+){3}|[0-9A-Fa-f.]*:[0-9A-Fa-f.:]*")


class Limits(NamedTuple):
    """The size limits of a policy. An entry is one item of any list in a rule or a test."""

    text_bytes: int
    entries: int


OPERATOR_LIMITS = Limits(2 << 20, 100_000)
# Each lookup of a tenant's hosts may have to check all its rules, at the cost of other tenants.
TENANT_LIMITS = Limits(128 << 10, 2000)


class Checked(NamedTuple):
    """A valid policy, and the number of connections that the tests in its file have checked."""

    document: Document
    checks: int


def parse(text: str, limits: Limits = OPERATOR_LIMITS) -> Checked:
    """Read a policy and run its tests. Raises ConfigError."""
    return _Parser(text, limits).parse()


class _Parser:
    def __init__(self, text: str, limits: Limits) -> None:
        self._text = text
        self._limits = limits
        self._entries = 0
        self._key = ""  # of the list that is being read, for the line of an error

    def parse(self) -> Checked:
        top = self._load()
        rules = []
        for name, table in top.get("rules", {}).items():
            quoted = rf"""["']?{re.escape(name)}["']?"""
            header = rf"\[{_GAP}rules{_GAP}\.{_GAP}{quoted}{_GAP}\]"
            header += rf"|(rules\.)?{quoted}{_GAP}(\.|={_GAP}\{{)"
            with self._located(f"rule {name!s:.63}", header):
                rules.append(self._rule(name, table))
        rule_set = RuleSet.of(rules)
        if len(rule_set.same_keys) > MAX_SAME_KEYS:
            raise ConfigError(f"the rules compare more than {MAX_SAME_KEYS} keys with `same`")
        access = Access(rule_set)
        checks = 0
        for position, table in enumerate(top.get("tests", [])):
            with self._located(f"test {position + 1}", rf"\[\[{_GAP}tests{_GAP}\]\]", position):
                checks += self._run_test(access, table)
        return Checked(Document(self._text, rule_set), checks)

    def _load(self) -> dict[str, Any]:
        try:
            size = len(self._text.encode())
        except UnicodeError as error:
            raise ConfigError("the policy is not valid Unicode") from error
        if size > self._limits.text_bytes:
            raise ConfigError(f"the policy has more than {self._limits.text_bytes} bytes")
        for number, line in enumerate(self._text.split("\n"), 1):
            if len(line) > MAX_LINE:
                raise ConfigError(f"line {number}: more than {MAX_LINE} characters; break it up")
            if not _SPACE.sub(" ", line.removesuffix("\r")).isprintable():
                raise ConfigError(f"line {number}: a character that cannot be printed")
        try:
            top = tomllib.loads(self._text)
        except ValueError as error:
            raise ConfigError(
                f"not valid TOML: {error}{lookalike_hint(self._text, str(error))}"
            ) from error
        except RecursionError as error:
            raise ConfigError("not valid TOML: it is nested too deeply") from error
        for key, value in top.items():
            if not isinstance(value, {"rules": dict, "tests": list}.get(key, ())):
                with self._located(f"{key!r:.80}", rf"\[*+{_GAP}{re.escape(key)}\b"):
                    raise ValueError("a policy has only [rules.NAME] and [[tests]]")
        return top

    @contextmanager
    def _located(self, subject: str, header: str, position: int = 0) -> Iterator[None]:
        """Turn a ValueError into a ConfigError that names the place and line in the policy file.

        The TOML parser keeps no positions, so the line is found by the pattern ``header``.
        """
        self._key = ""
        try:
            yield
        except ValueError as error:
            starts = re.finditer(rf"^{_GAP}({header})", self._text, re.MULTILINE)
            start = next(islice(starts, position, None), None)
            place = f" (line {self._line_of_key(start)})" if start else ""
            key = f"{self._key}: " if self._key else ""
            reason = "".join(char for char in f"{subject}{place}: {key}{error}" if char >= " ")
            raise ConfigError(reason) from error

    def _line_of_key(self, header: re.Match[str]) -> int:
        """Return the line number of the current key in a TOML table, or else of its header."""
        pattern = re.compile(rf"^{_GAP}(\[|{re.escape(self._key)}{_GAP}=)", re.MULTILINE)
        match = pattern.search(self._text, header.end()) if self._key else None
        offset = match.start() if match and match[1] != "[" else header.start()
        return self._text.count("\n", 0, offset) + 1

    def _rule(self, name: str, table: object) -> Rule:
        if not _NAME.fullmatch(name):
            raise ValueError("a name has 1 to 63 letters, digits, '_', '.' or '-'")
        fields = self._fields(table, ("from", "to", "ports", "same"))
        return Rule(
            name=name,
            sources=self._list(fields, "from", _parse_selector),
            destinations=self._list(fields, "to", _parse_selector),
            services=self._list(fields, "ports", Service.parse),
            same=self._list(fields, "same", _parse_key) if "same" in fields else (),
        )

    def _run_test(self, access: Access, table: object) -> int:
        """Run one of the policy's ``[[tests]]``, and return the number of connections checked."""
        fields = self._fields(table, ("from", "to", "allow", "deny"))
        source, start = self._synthetic_peer(fields, "from")
        destination, end = self._synthetic_peer(fields, "to")
        flows = access.flows(access.party(source), access.party(destination))
        checks = 0
        for key in ("allow", "deny"):
            for service in self._list(fields, key, Service.parse) if key in fields else ():
                checks += 1
                tested = Flow(service, start, end)
                pair = f"from {fields['from']!r} to {fields['to']!r}"
                if key == "allow" and not any(flow.covers(tested) for flow in flows):
                    raise ValueError(f"no rule allows {service} {pair}")
                if key == "deny" and any(flow.overlaps(tested) for flow in flows):
                    raise ValueError(f"a rule allows {service} {pair}")
        if not checks:
            self._key = ""
            raise ValueError("it checks nothing; give allow or deny")
        return checks

    def _synthetic_peer(self, fields: dict[str, object], key: str) -> tuple[PeerSpec, PackedPrefix]:
        """Return a made-up peer for a policy test's source or destination, and its prefix."""
        self._key = key
        text = fields.get(key)
        if not isinstance(text, str):
            raise ValueError('must be the tags of one peer, such as "web env=prod"')  # noqa: TRY004
        selector = _parse_selector(text)
        part = selector.network
        if part == OWN:
            return PeerSpec(tags=selector.tags), OWN
        # A single enrolled address would be the peer's own.
        network = around(part[1:], part[0] - 1) if is_host(part) else part
        # A file does not know the overlay, so any public address may be on the Internet.
        return PeerSpec((network,), tags=selector.tags, is_exit=has_public_addresses(part)), part

    def _fields(self, table: object, keys: tuple[str, ...]) -> dict[str, object]:
        if not isinstance(table, dict):
            raise ValueError(f"must be a table with {', '.join(keys)}")  # noqa: TRY004
        for key in table:
            if key not in keys:
                self._key = key[:80]
                raise ValueError(f"unknown key; the keys are {', '.join(keys)}")
        return table

    def _list(
        self, fields: dict[str, object], key: str, parse_item: Callable[[str], Item]
    ) -> tuple[Item, ...]:
        self._key = key
        items = fields.get(key)
        if items is None:
            raise ValueError("is missing")
        if not (isinstance(items, list) and items and all(isinstance(item, str) for item in items)):
            raise ValueError("must be a list of at least one string")
        if len(items) > MAX_ITEMS:
            raise ValueError(f"has more than {MAX_ITEMS} items")
        self._entries += len(items)
        if self._entries > self._limits.entries:
            raise ValueError(f"the policy's lists have more than {self._limits.entries} items")
        return tuple(dict.fromkeys(map(parse_item, items)))


def _parse_selector(text: str) -> Selector:
    """Read tags or "*", and at most one network. Raises ValueError."""
    words = text.split()
    networks = [word for word in words if _NETWORK.fullmatch(word) or _ADDRESS.fullmatch(word)]
    tags = sorted(set(words) - set(networks))
    if not tags:
        raise ValueError(f"{text!r:.80} names no tag; write * for any peer")
    if len(networks) > 1:
        raise ValueError(f"{text!r:.80} has several networks; make it one item for each")
    if tags == [ANY_TAG]:
        tags = []
    for tag in tags:
        if not _TAG.fullmatch(tag):
            raise ValueError(f"{tag!r:.80} is neither a tag (WORD or KEY=VALUE) nor a network")
    if len(tags) > MAX_TAGS:
        raise ValueError(f"a peer has at most {MAX_TAGS} tags")
    check_tag_keys(tags)
    return Selector(tuple(tags), prefix_to_bytes(ip_network(networks[0])) if networks else OWN)


def _parse_key(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError(f"{text!r:.80} is not the key of a tag, such as customer")
    return text
