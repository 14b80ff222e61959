"""Check and evaluate the ``schedule`` of a job, which is a calendar event of systemd.time(7).

Only systemd knows the whole syntax, so a deploy also asks it. The check works on any machine. It
refuses the characters that do not belong in a timer, and translates a line of crontab(5).
"""

import re
import subprocess
from datetime import UTC, datetime
from typing import Final

from waypost.errors import Invalid

# The full names of the services for which a deployed job's runs wait, separated by commas.
AWAITED_VARIABLE: Final = "_WAYPOST_AWAITED"

INVALID_SCHEDULE: Final = (
    'The schedule is invalid. Write a time such as "03:00" or "Mon *:00", as in systemd.time(7).'
)
_CHARACTERS: Final = re.compile(r"[\w *:,./~+-]*", re.ASCII)

# Matches five fields, or up to seven as in Quartz, or a nickname. No calendar event has those.
_CRON: Final = re.compile(r"[\d*][\d*/,-]*( [^ :]+){4,6}|@[a-z]+", re.ASCII)

# Matches `*`, a number or a range, with an optional step.
_CRON_ITEM: Final = re.compile(r"(?:\*|(\d{1,2})(?:-(\d{1,2}))?)(?:/([1-9]\d?))?", re.ASCII)

_NICKNAMES: Final = {
    "@hourly": "hourly",
    "@daily": "daily",
    "@midnight": "daily",
    "@weekly": "Sun 00:00",  # systemd's "weekly" is on Monday.
    "@monthly": "monthly",
    "@yearly": "yearly",
    "@annually": "yearly",
}
_WEEKDAYS: Final = "Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"
_MONTHS: Final = "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"

# Matches a local time, and the line with the same time in UTC. systemd omits that line if the zone
# has no offset, whatever its name is. The labels are never translated, but may be colored.
_TIME: Final = r".* (\d{4}-\d\d-\d\d \d\d:\d\d:\d\d)"
_ELAPSE: Final = re.compile(rf"(?:Next elapse|Iter\S* #\d+){_TIME}.*(?:\n.*\(in UTC\){_TIME})?")

# The limit for systemd-analyze, which needs milliseconds. Stop signals wait for it.
_ANALYZE_S: Final = 5.0


def systemd_analyze(*arguments: str) -> str:
    """Return the output of that command, or "" if it is missing, fails or takes too long."""
    try:
        return subprocess.check_output(
            ["systemd-analyze", *arguments],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            encoding="utf-8",
            errors="replace",
            timeout=_ANALYZE_S,
        )
    except OSError, subprocess.SubprocessError:
        return ""


def next_times(schedule: str, after_s: float, count: int = 1) -> list[int] | None:
    """Ask systemd for the first ``count`` Unix times of a schedule that are later than ``after_s``.

    The list is shorter if the schedule ends. Return None if systemd gives no answer.
    """
    options = f"--base-time=@{int(after_s)}", f"--iterations={count}"
    output = systemd_analyze("calendar", *options, "--", schedule)

    times = [datetime.fromisoformat(in_utc or local) for local, in_utc in _ELAPSE.findall(output)]
    if not times and "never" not in output:
        return None
    return [int(time.replace(tzinfo=UTC).timestamp()) for time in times]


def check_schedule(schedule: str) -> None:
    """Raise ``Invalid`` if a schedule has cron's syntax, or a character that no timer has."""
    line = " ".join(schedule.lower().split())
    if _CRON.fullmatch(line):
        try:
            fix = f'Write "{_NICKNAMES.get(line) or _calendar_event(line)}"'
        except ValueError:
            fix = 'Write a time such as "03:00" or "Mon *:00"'
        message = f"The schedule has cron's syntax. {fix}, as in systemd.time(7)."
        raise Invalid(message, field="schedule")

    if not _CHARACTERS.fullmatch(schedule):
        raise Invalid(INVALID_SCHEDULE, field="schedule")


def _calendar_event(line: str) -> str:
    """Translate five fields of cron. Raise ``ValueError`` if no calendar event means the same."""
    minute, hour, day, month, weekday = line.split()
    if not day.startswith("*") and not weekday.startswith("*"):
        raise ValueError("cron runs the job if either day matches, and systemd only if both do.")

    parts = list[str]()
    if weekday != "*":
        numbers = _numbers(_without_names(weekday, _WEEKDAYS, first=0), range(8))
        names = dict.fromkeys(_WEEKDAYS[number % 7] for number in numbers)  # 7 is Sunday too.
        parts.append(",".join(names))

    if (month, day) != ("*", "*"):
        months = _component(_without_names(month, _MONTHS, first=1), range(1, 13))
        parts.append(f"*-{months}-{_component(day, range(1, 32))}")

    parts.append(f"{_component(hour, range(24))}:{_component(minute, range(60))}")
    return " ".join(parts)


def _without_names(field: str, names: tuple[str, ...], first: int) -> str:
    for number, name in enumerate(names, first):
        field = field.replace(name.lower(), str(number))
    return field


def _component(field: str, valid: range) -> str:
    """Translate a numeric field, in the shortest of systemd's forms that fits."""
    numbers = _numbers(field, valid)
    first = numbers[0]
    if numbers == list(valid):
        return "*"

    if len(numbers) > 2:
        step = numbers[1] - first
        if numbers == list(range(first, numbers[-1] + 1)):
            return f"{first:02}..{numbers[-1]:02}"
        if numbers == list(range(first, valid.stop, step)):
            return f"{first:02}/{step}"
    return ",".join(f"{number:02}" for number in numbers)


def _numbers(field: str, valid: range) -> list[int]:
    """Return the numbers that a field matches, in ascending order, or raise ``ValueError``."""
    numbers = set[int]()
    for item in field.split(","):
        match = _CRON_ITEM.fullmatch(item)
        if match is None:
            raise ValueError("The item is an extension of cron's syntax.")

        start, end, step = match.groups()
        is_one_number = start and not end and not step
        first = int(start or valid[0])
        last = first if is_one_number else int(end or valid[-1])
        if not valid[0] <= first <= last <= valid[-1]:
            raise ValueError("The item is out of range.")
        numbers.update(range(first, last + 1, int(step or 1)))
    return sorted(numbers)
