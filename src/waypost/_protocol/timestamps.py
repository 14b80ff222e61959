"""Parse a point in time, given as an age (``2h``), a time of day (``02:50``) or an ISO date."""

import re
from datetime import datetime, time, timedelta
from typing import Final

from waypost._protocol.durations import parse_duration
from waypost.errors import Invalid

_AGO: Final = re.compile(r"[^:]*[smhd]")
"""Matches a relative time such as "2h".

The unit is required, because a plain number such as 20261224 is parsed as a date.
"""
_OF_DAY: Final = re.compile(r"[0-9]{1,2}:.*")


def parse_time(field: str, text: str, now: datetime) -> int:
    """Parse a point in time and return it as Unix time in milliseconds.

    Text without a time zone uses the time zone of ``now``. A time of day refers to its most recent
    occurrence, so ``23:50`` means yesterday if it is parsed just after midnight.

    Raises:
        Invalid: The text is not a valid time. The error's field is set to ``field``.
    """
    try:
        if _AGO.fullmatch(text):
            return max(0, round((now.timestamp() - parse_duration(text)) * 1000))
        if _OF_DAY.fullmatch(text):
            of_day = time.fromisoformat(text if text[1] != ":" else f"0{text}")
            timestamp = datetime.combine(
                now.date() + timedelta(1), of_day, of_day.tzinfo or now.tzinfo
            )
            while timestamp.timestamp() > now.timestamp():
                timestamp -= timedelta(1)
        else:
            timestamp = datetime.fromisoformat(text)
        return max(
            0, round(timestamp.replace(tzinfo=timestamp.tzinfo or now.tzinfo).timestamp() * 1000)
        )
    except (ValueError, OverflowError):
        raise Invalid(
            f"{text[:80]!r} is not a valid time. Use a format such as 2h, 02:50 or "
            "2026-12-24T02:50.",
            field=field,
        ) from None
