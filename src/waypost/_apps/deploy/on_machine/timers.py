"""Works out when a schedule elapses on this machine, by its clock and in its time zone."""

import re
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

from waypost._apps.deploy.messages import Due
from waypost._apps.file.schedules import next_times

_HOUR_S: Final = 3600
_LONGEST_DAY_S: Final = 25 * _HOUR_S  # The day on which summer time ends.
_CENTURY_S: Final = 100 * 365 * 24 * _HOUR_S  # systemd ends every schedule in 2199.

# The number of times from which a gap is derived. For a daily job, they cover more than a year.
_SAMPLE: Final = 400

# A run within this time is not announced, because it might end before the record is written.
_IMMINENT_S: Final = 10


def due(schedule: str) -> Due:
    """Return the time until a schedule next elapses, and the longest time between two runs."""
    times = next_times(schedule, time.time() + _IMMINENT_S, _SAMPLE)
    if not times:
        return Due()

    has_end = len(times) < _SAMPLE and times[-1] < times[0] + _CENTURY_S
    gap_s = 0 if has_end else _longest_gap_s(schedule, times)
    return Due(max(0, round((times[0] - time.time()) * 1000)), gap_s * 1000)


def _longest_gap_s(schedule: str, times: list[int]) -> int:
    """Return an upper bound for the time between two runs.

    The first ``times`` of "Mon..Fri 9..17:*" show neither a night nor a weekend. The same schedule
    with one run in each of its hours, or on each of its days, shows what it skips.
    """
    gap_s = _gap_s(times)
    if ":" not in schedule:
        return gap_s

    hourly = re.sub(r":\S*", ":00", schedule)
    daily = re.sub(r"\S*:\S*", "00:00", schedule)
    for coarser, regular_s in (hourly, _HOUR_S), (daily, _LONGEST_DAY_S):
        coarse_gap_s = _gap_s(next_times(coarser, times[0], _SAMPLE) or [])
        if coarse_gap_s > regular_s:
            gap_s = max(gap_s, coarse_gap_s)
    return gap_s


def _gap_s(times: list[int]) -> int:
    return max((later - earlier for earlier, later in pairwise(times)), default=0)


def is_in_local_time(schedule: str) -> bool:
    """Return True if there is a schedule, and it does not end with the name of a time zone."""
    words = schedule.split()
    names_zone = len(words) > 1 and words[-1][0].isalpha()
    return bool(words) and not names_zone


def time_zone(root: Path) -> str:
    """Return the machine's offsets in January and July, such as "UTC+01:00/UTC+02:00".

    Its name would not do, because one zone has several, and /etc/localtime may be a copy.
    """
    try:
        with (root / "etc/localtime").open("rb") as file:
            zone = ZoneInfo.from_file(file)
    except OSError, ValueError:
        return "UTC+00:00"

    year = time.gmtime().tm_year
    offsets = [f"UTC{datetime(year, month, 1, tzinfo=zone):%:z}" for month in (1, 7)]
    return "/".join(dict.fromkeys(offsets))
