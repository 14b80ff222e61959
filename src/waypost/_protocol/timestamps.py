"""Reads a moment as people write it: ``2h`` ago, ``02:50``, or a date with its time."""

import re
from datetime import datetime, time, timedelta
from typing import Final

from waypost._protocol.durations import parse_duration
from waypost.errors import Invalid

_AGO: Final = re.compile(r"[^:]*[smhd]")
"""A duration needs a unit here, because 20261224 is a date."""
_OF_DAY: Final = re.compile(r"[0-9]{1,2}:.*")


def parse_time(field: str, text: str, now: datetime) -> int:
    """Return Unix time in milliseconds.  Without a zone, the text is in that of ``now``.

    A time of day is the latest such moment, so ``23:50`` after midnight is yesterday's.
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
            f"{field}: {text[:80]!r} is not a moment: write 2h, 02:50 or 2026-12-24T02:50",
            field=field,
        ) from None
