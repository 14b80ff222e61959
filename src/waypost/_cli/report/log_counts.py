"""Count the attempts in an access log until the next report, in bounded memory."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from waypost._cli.report.formats import LogParser
from waypost._protocol.reports.attempts import ATTEMPTS_PER_REPORT_MAX, Attempt, AttemptReport
from waypost._protocol.reports.traffic import bucket_of, upper_bound_s

AGE_S_MAX: Final = 30
"""The age above which a line is ignored. It allows for a log that is flushed every few seconds.

Old lines would look like a burst of traffic now, and could decide a rollout.
"""
COUNTERS_MAX: Final = 20_000
"""The number of different results in one period, which is enough for about 1,000 instances."""

_Key = tuple[str, str, int | str, int | None, bool]
"""An attempt's service, address, status and latency bucket, and whether it was retried."""


class LogCounts:
    """The attempts since the last report, and the lines since the start."""

    def __init__(self, now_s: float) -> None:
        self.lines: dict[str, int] = dict.fromkeys(("counted", "other", "old", "bad", "dropped"), 0)
        """The number of lines by their result. "other" lines concern no service."""
        self.why_bad = ""
        """The problem of the latest bad line."""
        self._parser = LogParser()
        self._attempts = Counter[_Key]()
        self._began_s = now_s
        self._is_partial = False

    def add(self, lines: Iterable[bytes], now_s: float) -> None:
        """Count lines that arrived at a Unix time."""
        for line in lines:
            if line and not line.isspace():
                self.lines[self._add(line, now_s)] += 1

    def note_dropped(self, count: int) -> None:
        """Count the lines that were lost before they could be parsed."""
        self.lines["dropped"] += count
        if count > 0:
            self._is_partial = True

    def _add(self, line: bytes, now_s: float) -> str:
        try:
            ended_s, attempts = self._parser.parse(line)
        except ValueError as error:
            self.why_bad = str(error)
            return "bad"

        if not attempts:
            return "other"
        if abs(now_s - ended_s) > AGE_S_MAX:
            return "old"

        self._began_s = min(self._began_s, ended_s)
        for service, address, status, seconds, is_retried in attempts:
            bucket = None if seconds is None else bucket_of(int(seconds * 1e9))
            key = service, address, status, bucket, is_retried
            if len(self._attempts) >= COUNTERS_MAX and key not in self._attempts:
                self._is_partial = True
                return "dropped"
            self._attempts[key] += 1
        return "counted"

    def take_reports(self, consumer: str, now_s: float) -> list[AttemptReport]:
        """Return reports of an allowed size for the counted attempts, and reset the counts."""
        attempts = [
            Attempt(service, status, address, _middle_ms(bucket), count, is_retried)
            for (service, address, status, bucket, is_retried), count in self._attempts.items()
        ]

        # The clock may have been set meanwhile.
        period_s = min(max(now_s - self._began_s, 0), 2 * AGE_S_MAX)
        period_ms = round(1000 * period_s)
        size = ATTEMPTS_PER_REPORT_MAX
        is_partial = self._is_partial

        self._attempts.clear()
        self._began_s = now_s
        self._is_partial = False

        return [
            AttemptReport(attempts[start : start + size], period_ms, consumer, "log", is_partial)
            for start in range(0, len(attempts), size)
        ]


def _middle_ms(bucket: int | None) -> float | None:
    """Return the latency in the middle of a bucket, which is half a bucket below its end."""
    return None if bucket is None else 1000 * upper_bound_s(bucket - 0.5)
