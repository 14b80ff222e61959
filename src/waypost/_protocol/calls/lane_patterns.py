"""Regular expressions with which other programs find a lane's mark in the ``baggage`` header.

The syntax is common to RE2, Go, Java and JavaScript, and a pattern must match the whole header.
Unlike ``lane_in``, a pattern matches any of several marks, because RE2 cannot look ahead.

See "Baggage HTTP Header Format" in the W3C's Baggage specification.
"""

from typing import Final

from waypost._protocol.calls.baggage import LANE_KEY


def _marked_with(value: str) -> str:
    # Envoy rejects a whole response if a pattern has over 100 instructions. This one has 99 for the
    # longest lane, and would have 101 with capturing groups.
    return rf"(?:.*,)?[ \t]*{LANE_KEY}[ \t]*=[ \t]*{value}[ \t]*(?:[,;].*)?"


ANY_LANE: Final = _marked_with("[0-9A-Za-z-]+")
"""The pattern for a header that has any mark."""


def pattern_of(lane: str) -> str:
    """Return the pattern for a header that has one lane's mark, in any letter case."""
    # JavaScript has no "(?i)".
    return _marked_with("".join(f"[{c}{c.upper()}]" if c.isalpha() else c for c in lane))
