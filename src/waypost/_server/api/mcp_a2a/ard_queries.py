"""Match ARD entries against search text, field values and filter expressions."""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, Final

import msgspec

from waypost._server.api.mcp_a2a.app import read_time_ms
from waypost._server.api.mcp_a2a.cards import Card
from waypost.errors import Invalid, none_of

_Scalar = str | float | bool
_TERMS_MAX: Final = 64
"""The maximum number of terms or values in a filter.

A filter is evaluated for every directory entry, so the limit bounds the cost of a request.
"""
_BOUNDED: Final = msgspec.Meta(max_length=_TERMS_MAX)
_WORD: Final = re.compile(r"[\u3040-\u9fff]|[^\W_\u3040-\u9fff]+")
"""A pattern that matches one word.

Chinese and Japanese text has no spaces, so each of its characters is treated as a word.
"""
_STOP_WORDS: Final = frozenset(
    _WORD.findall("a an and are can do for how i in is it me my of on or that the to use what with")
)
_WEIGHTS: Final = {
    "displayName": 100,
    "identifier": 90,
    "representativeQueries": 90,
    "capabilities": 80,
    "tags": 80,
    "description": 70,
}
_TERM: Final = re.compile(r"""\s*([\w.]+)\s*(>=|[=:>])\s*('[^']*'|"[^"]*"|\S+)\s*(?:AND\b|$)""")
_TIMES: Final = {"createdAfter": "metadata.createdAt", "updatedAfter": "updatedAt"}
_FIELDS: Final = (*_WEIGHTS, *_TIMES, "type", "version", "publisher", "publisherId", "metadata")


class ArdQuery(msgspec.Struct, frozen=True):
    text: Annotated[str, msgspec.Meta(max_length=2_000)] | None = None
    filter: Annotated[dict[str, Annotated[list[_Scalar], _BOUNDED] | _Scalar], _BOUNDED] | None = (
        None
    )

    def score(self, entry: Card) -> int:
        """Return the entry's relevance from 1 to 100, or 0 if it does not match."""
        for path, wanted in (self.filter or {}).items():
            one_of = wanted if isinstance(wanted, list) else [wanted]
            if one_of and set(values_at(entry, path)).isdisjoint(one_of):
                return 0
        terms = _stems(self.text or "")
        if not terms:
            return 1
        found: dict[str, int] = {}
        for field, weight in _WEIGHTS.items():
            found = dict.fromkeys(terms & _stems(" ".join(values_at(entry, field))), weight) | found
        return -(-sum(found.values()) // len(terms))


def values_at(entry: Card, path: str) -> list[str]:
    """Return an entry's values for a field, such as ``tags`` or ``metadata.service``."""
    if path in ("publisher", "publisherId"):
        return [entry["identifier"].split(":")[2]]
    first, _, rest = path.partition(".")
    found: Any = entry["metadata"].get(rest, []) if first == "metadata" else entry.get(path, [])
    return [found] if isinstance(found, str) else found


def read_filter(text: str) -> Callable[[Card], bool]:
    """Compile the ``filter`` parameter of ``GET /agents``, or raise ``Invalid``."""
    terms: list[Callable[[Card], bool]] = []
    while text.strip():
        found = _TERM.match(text)
        if found is None:
            raise Invalid(
                f"The filter has a syntax error at {text[:80]!r}. Use the form \"type = 'a,b' AND "
                "updatedAfter > '2026-01-31'\".",
                field="filter",
            )
        terms.append(_term(found[1], found[2], found[3].strip("'\"")))
        text = text[found.end() :]
    if len(terms) > _TERMS_MAX:
        raise Invalid(
            f"The filter has {len(terms)} terms, but the limit is {_TERMS_MAX}.", field="filter"
        )
    return lambda entry: all(term(entry) for term in terms)


def _term(field: str, operator: str, value: str) -> Callable[[Card], bool]:
    if field.partition(".")[0] not in _FIELDS:
        raise Invalid(f"Invalid filter field. {none_of(field, _FIELDS)}", field="filter")
    if field in _TIMES:
        after_ms = read_time_ms("filter", value)
        return lambda entry: read_time_ms("", values_at(entry, _TIMES[field])[0]) > after_ms
    if operator.startswith(">"):
        raise Invalid(
            f"Only createdAfter and updatedAfter support {operator!r}. Use '=' instead.",
            field="filter",
        )
    if field == "displayName":
        return lambda entry: value.lower() in entry[field].lower()
    wanted = {each.strip() for each in value.split(",")}
    return lambda entry: not wanted.isdisjoint(values_at(entry, field))


@lru_cache(64)
def _stems(text: str) -> frozenset[str]:
    """Return the stems of the words in a text, so that "forecasts" matches "forecasting"."""
    words = set(_WORD.findall(text.lower())) - _STOP_WORDS
    return frozenset(re.sub(r"(?<=...)(ing|ed|ies|es|(?<!s)s|e|y)$", "", word) for word in words)
