"""Parse and format durations such as ``500ms``, ``1.5h`` and ``1m30s``.

The grammar is that of Go's ``time.ParseDuration``. Waypost's own options and parameters have no
sign, and also accept days (``30d``) and a plain number of seconds.
"""

import re
from typing import Final

# The number of nanoseconds in each unit. As in Go, microseconds can be written with either the
# micro sign or the Greek letter mu.
_UNIT_NS: Final = {
    "ns": 1,
    "us": 10**3,
    "µs": 10**3,
    "μs": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
    "d": 86_400 * 10**9,
}

_NUMBER: Final = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)"
_TERM: Final = re.compile(rf"({_NUMBER})({'|'.join(_UNIT_NS)})")
_TERMS: Final = re.compile(rf"(?:{_TERM.pattern})+")

# Matches the strings that `parse_duration` accepts, for JSON schemas.
DURATION_PATTERN: Final = rf"^(?:{_NUMBER}|{_TERMS.pattern})$"

# This limit keeps the parser from doing arithmetic on huge integers.
DURATION_CHARS_MAX: Final = 256

_NS_MAX: Final = 2**63 - 1  # The longest duration that Go can represent, about 292 years.


def parse_duration(text: str) -> float:
    """Return the seconds in a duration, at most about 292 years, or raise ``ValueError``."""
    ns = _sum_terms(text, "s" if re.fullmatch(_NUMBER, text) else "")
    if ns is None:
        raise ValueError(
            f"{text[:80]!r} is not a duration. Write 500ms, 2s, 1m30s, 24h, 30d or a number of "
            "seconds."
        )
    return min(ns, _NS_MAX) / 10**9


def parse_go_duration(text: str) -> int:
    """Return the nanoseconds in a duration, by the rules of Go's ``time.ParseDuration``.

    Raises:
        ValueError: The text is not a valid Go duration. The message matches Go's error message,
            because Consul clients expect that wording.
    """
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    ns = 0 if unsigned == "0" else _sum_terms(unsigned)
    if ns is None or ns > _NS_MAX or "d" in text:
        is_number = re.fullmatch(r"[0-9.]+", unsigned)
        reason = "missing unit in duration" if is_number else "invalid duration"
        raise ValueError(f'time: {reason} "{text[:80]}"')
    return -ns if text.startswith("-") else ns


def format_time_left(ms: int) -> str:
    """Format the remaining lifetime of a token in whole minutes or hours."""
    minutes = ms / 60_000
    return f"{minutes:.0f} min" if minutes < 59.5 else f"{minutes / 60:.0f} h"


def format_duration(ns: int) -> str:
    """Format nanoseconds as Go's ``Duration.String`` does."""
    if ns == 0:
        return "0s"
    if ns < 0:
        return "-" + format_duration(-ns)
    if ns < 10**9:
        for unit in ("ms", "µs", "ns"):
            if ns >= _UNIT_NS[unit]:
                return _decimal(ns, _UNIT_NS[unit]) + unit

    hours, rest = divmod(ns, _UNIT_NS["h"])
    minutes, rest = divmod(rest, _UNIT_NS["m"])
    text = f"{_decimal(rest, 10**9)}s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{hours}h{text}" if hours else text


def _sum_terms(text: str, implied_unit: str = "") -> int | None:
    """Convert text such as "1m30s" to nanoseconds, or return None if the text is malformed."""
    if len(text) > DURATION_CHARS_MAX or not _TERMS.fullmatch(text + implied_unit):
        return None

    total = 0
    for number, unit in _TERM.findall(text + implied_unit):
        whole, _, fraction = number.partition(".")
        total += int(whole + fraction) * _UNIT_NS[unit] // 10 ** len(fraction)
    return total


def _decimal(ns: int, unit: int) -> str:
    whole, part = divmod(ns, unit)
    if not part:
        return str(whole)
    digits = len(str(unit)) - 1
    return f"{whole}.{part:0{digits}d}".rstrip("0")
