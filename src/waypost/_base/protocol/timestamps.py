"""Parse a point in time, given as an age (``2h``), a time of day (``02:50``) or an ISO date."""

import re
from datetime import datetime, time, timedelta
from typing import Final

from waypost._base.protocol.durations import parse_duration
from waypost.errors import Invalid

# Matches a relative time such as "2h". The unit is required, because a plain number such as
# 20261224 is parsed as a date.
_AGO: Final = re.compile(r"[^:]*[smhd]")

_OF_DAY: Final = re.compile(r"[0-9]{1,2}:.*")


def parse_time(field: str, text: str, now: datetime) -> int:
    """Parse a point in time and return it as Unix time in milliseconds.

    Text without a time zone uses the time zone of ``now``. A time of day refers to its most recent
    occurrence, so ``23:50`` means yesterday if it is parsed just after midnight.

    Raises:
        Invalid: The text is not a valid time. The error's field is set to ``field``.
    """
    try:
        return max(0, round(_unix_time(text, now) * 1000))
    except ValueError, OverflowError:
        raise Invalid(
            f"{text[:80]!r} is not a valid time. Use a format such as 2h, 02:50 or "
            "2026-12-24T02:50.",
            field=field,
        ) from None


def _unix_time(text: str, now: datetime) -> float:
    if _AGO.fullmatch(text):
        return now.timestamp() - parse_duration(text)
    if _OF_DAY.fullmatch(text):
        return _latest_occurrence(text, now).timestamp()

    moment = datetime.fromisoformat(text)
    return moment.replace(tzinfo=moment.tzinfo or now.tzinfo).timestamp()


def _latest_occurrence(text: str, now: datetime) -> datetime:
    has_short_hour = text[1] == ":"
    of_day = time.fromisoformat(f"0{text}" if has_short_hour else text)

    tomorrow = now.date() + timedelta(days=1)  # The text's time zone may be a day ahead.
    moment = datetime.combine(tomorrow, of_day, of_day.tzinfo or now.tzinfo)
    while moment.timestamp() > now.timestamp():
        moment -= timedelta(days=1)
    return moment
