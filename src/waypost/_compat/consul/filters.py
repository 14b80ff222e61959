"""Filter list responses by the ``filter``, ``tag`` and ``node-meta`` parameters.

A filter is an expression such as ``Service.Meta.zone == "a" and not (ServiceTags contains "old")``.
A selector names a field of the listed objects. If its path passes through a list, the term is true
if it is true for any element. That includes a negated operator, so ``a != b`` differs from
``not (a == b)`` there. A missing map key never equals, contains or matches a value.

``matches`` uses RE2, which runs in linear time. With Python's backtracking engine, a single request
could block the node for minutes.

The ``near`` parameter is ignored, because Waypost does not measure distances between nodes. Consul
also leaves the order unchanged when it has no coordinates.

Source: the grammar and README of hashicorp/go-bexpr.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

import msgspec

from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.query import FALSE, TRUE, ConsulQuery

_RE2: Final[Any] = import_module("re2") if find_spec("re2") else None  # It is optional.

Datum = Mapping[str, Any]
Test = Callable[[Datum], bool]
_ValueTest = Callable[[Any], bool]

# The maximum length of a filter expression. The limit bounds parsing time. Typical filters are much
# shorter.
CHARS_MAX: Final = 4096

# The maximum nesting depth of a filter expression. The parser is recursive, so it must stay well
# below Python's recursion limit.
DEPTH_MAX: Final = 32

# The maximum number of comparisons in a filter expression. The filter is evaluated for every listed
# object, so the limit bounds the cost of a request.
TERMS_MAX: Final = 256

# The maximum number of `matches` terms in a filter expression. Compiling one pattern can take
# several milliseconds, and cannot be interrupted.
PATTERNS_MAX: Final = 8

_TOKEN: Final = re.compile(
    r"""\s*(?:
      (?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)
    | (?P<mark>==|!=|\(|\))
    | (?P<word>[A-Za-z0-9_\-+.:/*@%$]+(?:\["(?:[^"\\]|\\.)*"\][A-Za-z0-9_.]*)*)
    )""",
    re.VERBOSE,
)
_SEGMENT: Final = re.compile(r'\["((?:[^"\\]|\\.)*)"\]|([^.\[]+)')
_SELECTOR: Final = re.compile(r'[A-Za-z][A-Za-z0-9_]*(?:\.[A-Za-z0-9_\-/]+|\["(?:[^"\\]|\\.)*"\])*')
_ESCAPE: Final = re.compile(r"\\(.)")
_KEYWORDS: Final = frozenset(("and", "or", "not", "in", "is", "empty", "contains", "matches"))

# A marker in the field tables below for a map that accepts arbitrary keys. In those tables, None
# marks a field without subfields, and a nested table lists a field's subfields.
ANY: Final = "any key"

NODE_FIELDS: Final[dict[str, Any]] = {
    "ID": None,
    "Node": None,
    "Address": None,
    "Datacenter": None,
    "TaggedAddresses": ANY,
    "Meta": ANY,
    "CreateIndex": None,
    "ModifyIndex": None,
    "Partition": None,
    "PeerName": None,
}
SERVICE_FIELDS: Final[dict[str, Any]] = {
    "ID": None,
    "Kind": None,
    "Service": None,
    "Tags": None,
    "Address": None,
    "TaggedAddresses": ANY,
    "Meta": ANY,
    "Port": None,
    "SocketPath": None,
    "Locality": ANY,
    "Weights": {"Passing": None, "Warning": None},
    "EnableTagOverride": None,
    "Proxy": ANY,
    "Connect": ANY,
    "Datacenter": None,
    "PeerName": None,
    "CreateIndex": None,
    "ModifyIndex": None,
}
CHECK_FIELDS: Final[dict[str, Any]] = {
    "Node": None,
    "CheckID": None,
    "Name": None,
    "Status": None,
    "Notes": None,
    "Output": None,
    "ServiceID": None,
    "ServiceName": None,
    "ServiceTags": None,
    "Type": None,
    "Interval": None,
    "Timeout": None,
    "Definition": ANY,
    "CreateIndex": None,
    "ModifyIndex": None,
}
ENTRY_FIELDS: Final[dict[str, Any]] = {
    "Node": NODE_FIELDS,
    "Service": SERVICE_FIELDS,
    "Checks": CHECK_FIELDS,
}
FLAT_FIELDS: Final[dict[str, Any]] = {
    "ID": None,
    "Node": None,
    "Address": None,
    "Datacenter": None,
    "TaggedAddresses": ANY,
    "NodeMeta": ANY,
    "ServiceKind": None,
    "ServiceID": None,
    "ServiceName": None,
    "ServiceTags": None,
    "ServiceAddress": None,
    "ServiceTaggedAddresses": ANY,
    "ServiceWeights": {"Passing": None, "Warning": None},
    "ServiceMeta": ANY,
    "ServicePort": None,
    "ServiceSocketPath": None,
    "ServiceEnableTagOverride": None,
    "ServiceProxy": ANY,
    "ServiceConnect": ANY,
    "ServiceLocality": ANY,
    "CreateIndex": None,
    "ModifyIndex": None,
}


def parse(expression: str, fields: Mapping[str, Any]) -> Test:
    """Compile a filter for objects with these fields, or raise ``ConsulError`` if it is invalid."""
    if len(expression) > CHARS_MAX:
        raise _filter_error(
            f"The filter has {len(expression)} characters, but the limit is {CHARS_MAX}."
        )

    parser = _Parser(_tokens(expression), fields)
    test = parser.either(depth=0)
    parser.expect_end()
    return test


class _Token(msgspec.Struct, eq=False):
    kind: str
    text: str


def _tokens(expression: str) -> list[_Token]:
    tokens: list[_Token] = []
    position = 0
    expression = expression.rstrip()
    while position < len(expression):
        match = _TOKEN.match(expression, position)
        if match is None:
            raise _filter_error(
                f"The filter has a syntax error at {expression[position : position + 20]!r}."
            )
        kind = match.lastgroup
        assert kind is not None
        tokens.append(_Token(kind, match[kind]))
        position = match.end()
    return tokens


class _Parser:
    """A recursive descent parser that limits the number of terms and the nesting depth."""

    def __init__(self, tokens: list[_Token], fields: Mapping[str, Any]) -> None:
        self._tokens = tokens
        self._fields = fields
        self._position = 0
        self._terms = 0
        self._patterns = 0

    def either(self, depth: int) -> Test:
        """Parse one or more terms joined by ``or``."""
        tests = [self._both(depth)]
        while self._take("or"):
            tests.append(self._both(depth))
        if len(tests) == 1:
            return tests[0]
        return lambda datum: any(test(datum) for test in tests)

    def expect_end(self) -> None:
        """Raise an error if any tokens remain."""
        if self._position < len(self._tokens):
            raise _filter_error(
                f"Unexpected {self._tokens[self._position].text[:40]!r} after the end of the "
                "expression."
            )

    def _both(self, depth: int) -> Test:
        """Parse one or more terms joined by ``and``."""
        tests = [self._one(depth)]
        while self._take("and"):
            tests.append(self._one(depth))
        if len(tests) == 1:
            return tests[0]
        return lambda datum: all(test(datum) for test in tests)

    def _one(self, depth: int) -> Test:
        """Parse a negation, an expression in parentheses, or a single comparison."""
        if depth > DEPTH_MAX:
            raise _filter_error(f"The filter is nested more than {DEPTH_MAX} levels deep.")

        if self._take("not"):
            negated = self._one(depth + 1)
            return lambda datum: not negated(datum)
        if self._take("("):
            test = self.either(depth + 1)
            if not self._take(")"):
                raise _filter_error("A closing ')' is missing.")
            return test

        self._terms += 1
        if self._terms > TERMS_MAX:
            raise _filter_error(f"The filter has more than {TERMS_MAX} terms.")
        return self._term()

    def _term(self) -> Test:
        """Parse a comparison. It begins with its selector, except in ``VALUE in SELECTOR``."""
        first = self._next()
        is_negated = self._take("not")
        if self._take("in"):
            return _any_at(self._selector(self._next()), _has(_value(first)), is_negated)

        path = self._selector(first)
        if self._take("contains"):
            return _any_at(path, _has(_value(self._next())), is_negated)
        if self._take("matches"):
            return _any_at(path, _matches(self._pattern()), is_negated)
        if is_negated:
            raise _filter_error("Expected 'in', 'contains' or 'matches' after 'not'.")

        is_negated = self._take("!=")
        if is_negated or self._take("=="):
            return _any_at(path, partial(_is, wanted=_value(self._next())), is_negated)
        if self._take("is"):
            is_negated = self._take("not")
            if not self._take("empty"):
                raise _filter_error("Expected 'empty' or 'not empty' after 'is'.")
            return _any_at(path, _is_empty, is_negated)
        raise _filter_error(f"Expected an operator after {first.text[:40]!r}.")

    def _pattern(self) -> str:
        self._patterns += 1
        if self._patterns > PATTERNS_MAX:
            raise _filter_error(
                f"The filter has more than {PATTERNS_MAX} 'matches' terms. Combine them with '|'."
            )
        return _value(self._next())

    def _selector(self, token: _Token) -> tuple[str, ...]:
        """Split a selector into its path, and check the path against the field table."""
        if token.kind != "word" or not _SELECTOR.fullmatch(token.text):
            raise _filter_error(f"{token.text[:40]!r} is not a selector.")
        path = tuple(
            _unescaped(quoted) if quoted else plain
            for quoted, plain in _SEGMENT.findall(token.text)
        )

        fields: Any = self._fields
        for segment in path:
            if fields is ANY:
                break
            if fields is None or segment not in fields:
                raise _filter_error(f'Selector "{token.text[:80]}" is not valid')
            fields = fields[segment]
        return path

    def _next(self) -> _Token:
        if self._position == len(self._tokens):
            raise _filter_error("The filter ends unexpectedly.")
        self._position += 1
        return self._tokens[self._position - 1]

    def _take(self, text: str) -> bool:
        """Consume the next token and return True if it is this word or mark."""
        if self._position < len(self._tokens) and self._tokens[self._position].text == text:
            self._position += 1
            return True
        return False


def _value(token: _Token) -> str:
    if token.kind == "text":
        inner = token.text[1:-1]
        return _unescaped(inner) if token.text[0] == '"' else inner
    if token.kind == "word" and token.text not in _KEYWORDS:
        return token.text
    raise _filter_error(f"{token.text[:40]!r} is not a value.")


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(r"\1", text)


def _values_at(datum: Any, path: tuple[str, ...]) -> list[Any]:
    """Return all values at a field path.

    If the path passes through a list, the rest of the path is applied to every element. A missing
    key has the value None, so that a negated operator is true for it.
    """
    values = [datum]
    for segment in path:
        reached: list[Any] = []
        for value in values:
            members: Sequence[Any] = value if type(value) in (list, tuple) else (value,)
            reached += [
                member[segment] if isinstance(member, Mapping) and segment in member else None
                for member in members
            ]
        values = reached
    return values


def _any_at(path: tuple[str, ...], test: _ValueTest, is_negated: bool) -> Test:
    """Build a term that is true if the operator, with its negation, holds for any value."""
    return lambda datum: any(test(value) != is_negated for value in _values_at(datum, path))


def _is(value: Any, wanted: str) -> bool:
    if isinstance(value, bool):
        if wanted not in TRUE and wanted not in FALSE:
            raise _filter_error(f"{wanted[:40]!r} is not a boolean.")
        return value is (wanted in TRUE)
    if isinstance(value, int | float):
        try:
            return value == float(wanted)
        except ValueError:
            raise _filter_error(f"{wanted[:40]!r} is not a number.") from None
    return bool(value == wanted)


def _has(wanted: str) -> _ValueTest:
    """Build the predicate for the ``in`` and ``contains`` operators.

    It matches a substring of a string, an element of a list or a key of a map.
    """
    return lambda value: not isinstance(value, int | float | None) and wanted in value


def _is_empty(value: Any) -> bool:
    return not value and not isinstance(value, int | float)


def _matches(pattern: str) -> _ValueTest:
    if _RE2 is None:
        raise ConsulError(
            400,
            "The 'matches' operator requires RE2 on the server. Run 'pip install google-re2' "
            "there, or use '==', 'in' or 'contains'.",
        )

    options = _RE2.Options()
    options.log_errors = False
    options.max_mem = 1 << 18  # This also limits the time that compiling takes.
    try:
        search = _RE2.compile(pattern, options).search
    except _RE2.error as error:
        raise _filter_error(f"{pattern[:80]!r} is not a valid RE2 expression: {error}") from None
    return lambda value: isinstance(value, str) and search(value) is not None


def _filter_error(why: str) -> ConsulError:
    return ConsulError(400, f"Failed to create boolean expression evaluator: {why}")


def match_all(_: Datum) -> bool:
    return True


def entry_test(query: ConsulQuery, test: Test) -> Test:
    """Return a test of a ``health/service`` entry for the tags, node metadata and filter."""
    return _narrowed(query, test, lambda entry: (entry["Service"]["Tags"], entry["Node"]["Meta"]))


def flat_test(query: ConsulQuery, test: Test) -> Test:
    """Return a test of a ``catalog/service`` entry for the tags, node metadata and filter."""
    return _narrowed(query, test, lambda entry: (entry["ServiceTags"], entry["NodeMeta"]))


def _narrowed(
    query: ConsulQuery,
    test: Test,
    tags_and_meta: Callable[[Datum], tuple[Iterable[str], Mapping[str, str]]],
) -> Test:
    # Waypost does not support cluster peering, so a query for a peer cluster returns no instances.
    if query.one("peer"):
        return lambda _: False

    tags = {tag.lower() for tag in query.all("tag") if tag}
    meta = wanted_meta(query)

    def matches(entry: Datum) -> bool:
        its_tags, its_meta = tags_and_meta(entry)
        return (
            (not tags or tags <= {tag.lower() for tag in its_tags})
            and has_pairs(its_meta, meta)
            and test(entry)
        )

    return matches


def wanted_meta(query: ConsulQuery) -> dict[str, str]:
    """Parse the ``node-meta`` parameters into the pairs that a node must have."""
    pairs = (pair.partition(":") for pair in query.all("node-meta"))
    return {key: value for key, _, value in pairs}


def has_pairs(meta: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    return all(meta.get(key) == value for key, value in wanted.items())
