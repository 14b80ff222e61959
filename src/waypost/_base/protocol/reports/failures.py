"""The counts, the window and the thresholds that the judges of failing calls share.

An attempt has failed if its status is one of ``statuses.FAILURES``, and a report counts it among
its ``errors``. The judges ask different questions, so they deliberately differ in what they count:

- ``call_health`` asks whether a service fails its callers. It counts whole calls, because a retry
  that succeeds harms nobody.
- ``instance_faults`` asks which instance is at fault. It counts attempts, because retries hide that
  instance. A hanging attempt has failed too, but a TCP connection that ends with a reset has not.
- A deploy's ``call_checks`` ask whether a version is grossly broken. They take the counts of the
  instances, but without the failures with the status 429, which is no server error.
- A rollout asks whether the canary is worse than the old version. It counts attempts, and a page
  load as one of them. Hanging attempts have a test of their own.
- ``failing_routes`` asks which requests fail most. It counts only failures, and omits failed
  connections, whose cause is not the route.

The first three judge the window that ``latest`` selects. A rollout collects evidence for as long as
its canary runs, and the failures of a route lose their weight over time.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

import msgspec

from waypost._base.protocol.reports.traffic import REPORT_S, Level

# The failures that show a fault if most calls fail. Fewer are noise. The number cannot be higher,
# because callers stop calling an instance after three failures.
FAILURES_MIN: Final = 3
SAMPLE_MIN: Final = 5  # The failures that are needed to show a fault if most calls succeed.
# The share of failed calls from which the level is "failing". One broken instance of three exceeds
# this share, but the first steps of a rollout do not.
FAILING_SHARE: Final = 0.25
# The share of failed calls above which the level is "impaired". Many healthy services fail a
# percent or two of their calls. A small sample of those calls can reach this share by chance, so
# `SAMPLE_MIN` further failures are required.
_IMPAIRED_SHARE: Final = 0.05


def level_of(failed: float, total: float) -> Level:
    """Judge ``total`` calls or attempts, of which ``failed`` have failed.

    All displays use this one rule. The decisions that move traffic, such as avoiding an instance or
    rolling back, have their own.
    """
    if failed >= max(SAMPLE_MIN, FAILING_SHARE * total):
        return "failing"
    if failed >= FAILURES_MIN and failed > total / 2:
        return "failing"
    return "impaired" if failed >= _IMPAIRED_SHARE * total + SAMPLE_MIN else "normal"


class FailureCount(msgspec.Struct, frozen=True, order=True, gc=False):
    """A number of calls or attempts, and how many of them have failed."""

    failed: int = 0
    calls: int = 0

    def __add__(self, other: FailureCount) -> FailureCount:
        return FailureCount(self.failed + other.failed, self.calls + other.calls)

    @property
    def share(self) -> float:
        return self.failed / self.calls if self.calls else 0.0

    @property
    def level(self) -> Level:
        return level_of(self.failed, self.calls)

    @property
    def has_mostly_failed(self) -> bool:
        return self.failed > self.calls / 2

    def is_much_worse_than(self, other: FailureCount) -> bool:
        """Return True if both have calls, and these fail at over twice the other's rate."""
        return self.failed * other.calls > 2 * other.failed * self.calls


class Period(msgspec.Struct, gc=False):
    """The calls or attempts in the reports that arrive within half a report interval."""

    began_s: float
    succeeded: int = 0
    failed: int = 0

    @property
    def calls(self) -> int:
        return self.succeeded + self.failed


def current_period[P: Period](periods: list[P], kind: type[P], now_s: float, *, keep: int) -> P:
    """Return the period for a new report. If that begins one, only the last ``keep`` remain."""
    if not periods or now_s - periods[-1].began_s >= REPORT_S / 2:
        periods.append(kind(now_s))
        del periods[:-keep]
    return periods[-1]


class _Counted(Protocol):
    @property
    def failed(self) -> int: ...

    @property
    def calls(self) -> int: ...


def total_of(counts: Iterable[_Counted]) -> FailureCount:
    failed = 0
    calls = 0
    for count in counts:
        failed += count.failed
        calls += count.calls
    return FailureCount(failed, calls)


def latest[C: _Counted](
    newest_first: Iterable[C], is_old: Callable[[C], bool], *, calls_min: float
) -> FailureCount:
    """Add up the recent counts, and as many old ones as a sample of ``calls_min`` needs."""
    failed = 0
    calls = 0
    for count in newest_first:
        if calls >= calls_min and is_old(count):
            break
        failed += count.failed
        calls += count.calls
    return FailureCount(failed, calls)
