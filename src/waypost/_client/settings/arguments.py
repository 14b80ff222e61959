"""Run-time type checks for the arguments of the public client methods.

Without them, a wrong type would fail deep inside the client or when the registry decodes the
request, and a string would be accepted as a list of its characters.
"""

from collections.abc import Iterable, Mapping
from math import isfinite
from numbers import Real
from types import NoneType
from typing import Any, Final, NamedTuple, get_args

from waypost._base.protocol.instance_address import refuse_mtls_key
from waypost._base.protocol.native.wire import Consistency
from waypost.errors import Invalid, none_of
from waypost.model import HEALTHS, HealthFilter, Query

CONSISTENCIES: Final[tuple[str, ...]] = get_args(Consistency)
_HEALTH_FILTERS: Final = ("resolvable", "any", *HEALTHS)
_NUMBER: Final = (float, int, Real)  # Real is last, because checking an ABC is slow.


class _Accepted(NamedTuple):
    """The types of an argument, with the description and the example for an error message."""

    types: tuple[type, ...]
    description: str
    example: str


_TYPES: Final = {
    "port": _Accepted((int,), "an integer", "8080"),
    "host": _Accepted((NoneType, str), "a string", "'10.0.0.5'"),
    "id": _Accepted((NoneType, str), "a string", "'orders-1'"),
    "weight": _Accepted((NoneType, *_NUMBER), "a number", "2"),
    "shares": _Accepted((Mapping,), "a dict of percentages", "{'2.14': 95, '2.15': 5}"),
    "why": _Accepted((str,), "a string", "'new disk'"),
    "zone": _Accepted((str,), "a string", "'eu-1'"),
    "version": _Accepted((str,), "a string", "'2'"),
    "ttl": _Accepted(_NUMBER, "a number of seconds", "10"),
    "grace": _Accepted(_NUMBER, "a number of seconds", "2"),
    "wait": _Accepted((NoneType, *_NUMBER), "a number of seconds", "10"),
    "hold": _Accepted(_NUMBER, "a number of seconds", "120"),
    "warm_up": _Accepted(_NUMBER, "a number of seconds", "60"),
    "stall_timeout": _Accepted(_NUMBER, "a number of seconds", "300"),
    "deadline": _Accepted((NoneType, *_NUMBER), "a number of seconds", "3600"),
    "max_stale": _Accepted(_NUMBER, "a number of seconds", "5"),
}


def validate_types(**arguments: object) -> None:
    """Raise ``Invalid`` if a scalar argument has the wrong type. Other arguments are ignored."""
    for name, value in arguments.items():
        accepted = _TYPES.get(name)
        if accepted is not None and not isinstance(value, accepted.types):
            raise _wrong_type(name, value, accepted.description, accepted.example)


def validate_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise Invalid(f"The {name} argument {none_of(str(value), choices)}", field=name)


def validate_duration_ms(name: str, seconds: float) -> int:
    """Convert an argument to milliseconds, or raise ``Invalid`` if it is not a finite number."""
    validate_types(**{name: seconds})
    if not isfinite(seconds * 1000):
        accepted = _TYPES[name]
        raise _wrong_type(name, seconds, accepted.description, accepted.example)
    return round(seconds * 1000)


def validate_tags(tags: Iterable[str]) -> tuple[str, ...]:
    """Return the tags as a tuple, or raise ``Invalid`` if they are not a list of strings."""
    return tuple_of("tags", tags, str, "a list of strings", "['v2']")


def validate_meta(meta: Mapping[str, str] | None) -> dict[str, str]:
    """Return a copy of the metadata, or raise ``Invalid`` if it does not map strings to strings."""
    return _dict_of("meta", meta, str, "a dict of strings", "{'shard': '1'}") if meta else {}


class InboundMeta(dict[str, str]):
    """A marker type for the metadata of an instance that has an inbound proxy.

    ``validate_own_meta`` lets only metadata of this type claim mutual TLS.
    """


def validate_own_meta(meta: Mapping[str, str] | None) -> dict[str, str]:
    """Validate the metadata of an instance, in which only an inbound proxy may claim mutual TLS."""
    copy = validate_meta(meta)
    if not isinstance(meta, InboundMeta):
        refuse_mtls_key(copy)
    return copy


def validate_ports(ports: Mapping[str, int] | None) -> dict[str, int]:
    """Return a copy of the ports, or raise ``Invalid`` if they do not map names to integers."""
    return _dict_of("ports", ports, int, "a dict of integers", "{'admin': 9100}") if ports else {}


def query_of(
    health: HealthFilter,
    tags: Iterable[str],
    zone: str,
    version: str,
    meta: Mapping[str, str] | None,
) -> Query:
    """Build a query from a consumer's filters, or raise ``Invalid`` if a filter is invalid."""
    validate_choice("health", health, _HEALTH_FILTERS)
    validate_types(zone=zone, version=version)
    return Query(health, validate_tags(tags), zone, version, validate_meta(meta))


def tuple_of(name: str, values: Any, kind: type, expected: str, example: str) -> tuple[Any, ...]:
    """Return the values as a tuple, or raise ``Invalid`` if they are not a list of ``kind``."""
    if isinstance(values, str) or not hasattr(values, "__iter__"):
        raise _wrong_type(name, values, expected, example)
    items = tuple(values)
    for item in items:
        if not isinstance(item, kind):
            raise _wrong_type(name, values, expected, example)
    return items


def _dict_of(name: str, values: Any, kind: type, expected: str, example: str) -> dict[str, Any]:
    try:
        pairs: dict[Any, Any] = dict(values)
    except TypeError, ValueError:
        raise _wrong_type(name, values, expected, example) from None
    for key, value in pairs.items():
        if not (isinstance(key, str) and isinstance(value, kind)):
            raise _wrong_type(name, {key: value}, expected, example)
    return pairs


def _wrong_type(name: str, value: object, expected: str, example: str) -> Invalid:
    return Invalid(
        f"The {name} argument must be {expected}, not {value!r:.80}. For example, use "
        f"{name}={example}.",
        field=name,
    )
