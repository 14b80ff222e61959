"""Numbers that follow the clock, and therefore exceed those of a history that has been lost."""

from typing import Final

# The Unix time from which they are counted, which is the beginning of 2026.
_START_S: Final = 1_767_225_600

# This rate is more than the entries that a log can commit in a second. The counts stay below 10**14
# until 2057, so that Lua prints them exactly, and below Consul's timed indexes (2**50) for over 300
# years.
_COUNTS_PER_S: Final = 100_000


def count_at(unix_s: float) -> int:
    return max(0, int((unix_s - _START_S) * _COUNTS_PER_S))
