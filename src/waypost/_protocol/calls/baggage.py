"""Reads and writes the mark of a lane in a ``baggage`` header.

If a header has several marks, the last one counts, as in OpenTelemetry. A value that is not a valid
lane is no mark.

Source: "Baggage HTTP Header Format" in the W3C's Baggage specification.
"""

from typing import Final

from waypost.errors import Invalid
from waypost.model import validate_lane

BAGGAGE_HEADER: Final = "baggage"
LANE_KEY: Final = "waypost-lane"


def lane_in(baggage: str | None) -> str:
    """Return the lane with which a header is marked, or ""."""
    if not baggage or LANE_KEY not in baggage:
        return ""
    values = [member.partition("=")[2] for member in baggage.split(",") if _is_mark(member)]
    try:
        return validate_lane(values[-1].partition(";")[0].strip(" \t")) if values else ""
    except Invalid:
        return ""


def with_lane(baggage: str, lane: str) -> str:
    """Return a header in which ``lane`` replaces any marks. An empty lane only removes them."""
    others = [each for each in map(str.strip, baggage.split(",")) if each and not _is_mark(each)]
    # The mark comes first, because a service may drop the last members of a long header.
    return ",".join([f"{LANE_KEY}={lane}", *others] if lane else others)


def _is_mark(member: str) -> bool:
    return member.partition("=")[0].strip(" \t") == LANE_KEY
