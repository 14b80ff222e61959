"""Limit the rate of the log lines that clients can cause.

Each key, such as a tenant, has its own limit, so one key cannot hide the lines of another. A key's
interval begins with its first line after the previous interval.
"""

from typing import Final

import msgspec

# The number of keys above which those with an ended interval are forgotten. Forgetting a key loses
# only its count of omitted lines, and few logs have this many keys.
KEYS_KEPT: Final = 1_024


class _Interval(msgspec.Struct):
    began_s: float
    texts: list[str | None]
    omitted: int = 0


class LogLimit:
    """A limit of ``lines`` per key and interval."""

    def __init__(self, lines: int, interval_s: float) -> None:
        self._lines = lines
        self._interval_s = interval_s

        # The latest interval of each key, oldest first.
        self._intervals: dict[object, _Interval] = {}

    def admit(self, key: object, now_s: float, text: str | None = None) -> bool:
        """Count a line, and return True if it may be logged.

        A line with a ``text`` is also omitted if its key has logged that text in this interval.
        """
        interval = self._intervals.get(key)
        if interval is None or self._has_ended(interval, now_s):
            self._intervals.pop(key, None)
            self._forget_ended(now_s)
            interval = self._intervals[key] = _Interval(now_s, [])

        is_repeated = text is not None and text in interval.texts
        if is_repeated or len(interval.texts) >= self._lines:
            interval.omitted += 1
            return False
        interval.texts.append(text)
        return True

    def omitted(self, key: object) -> int:
        """Return the number of lines that were omitted in a key's latest interval."""
        interval = self._intervals.get(key)
        return 0 if interval is None else interval.omitted

    def _has_ended(self, interval: _Interval, now_s: float) -> bool:
        return now_s - interval.began_s >= self._interval_s

    def _forget_ended(self, now_s: float) -> None:
        while len(self._intervals) >= KEYS_KEPT:
            key, oldest = next(iter(self._intervals.items()))
            if not self._has_ended(oldest, now_s):
                break
            del self._intervals[key]
