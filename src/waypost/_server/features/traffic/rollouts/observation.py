"""Track whether a rollout can see both versions, and how long it has seen them."""

from collections.abc import Iterable
from typing import Final

from waypost._protocol.traffic import REPORT_S
from waypost._server.features.traffic.reports import INTERVAL_S_MAX
from waypost._server.features.traffic.rollouts.comparison import Sample
from waypost._server.features.traffic.rollouts.witnesses import EXPECTED_CALLS_MAX

COVERED_MS_MAX: Final = round((INTERVAL_S_MAX + REPORT_S) * 1000)
"""The most time that one report can cover. A longer gap means that nothing was observed."""


class Observation:
    """The time in which believable reports have covered both versions.

    A version without calls is not evidence of a blind spot while its share explains the silence.
    """

    def __init__(self, *, has_warm_up: bool) -> None:
        self.held_ms = 0
        """The time in this step for which the new version was healthy and observed."""
        self.pending_ms = 0
        """The healthy time since the last report, which counts once the next report arrives."""
        self._uncovered_ms = 0
        """The time since the last report that covered both versions."""
        self._uncalled_ms = 0
        """The time since both versions last had a call."""
        self.has_reports = False
        """Whether any believable report has arrived."""
        self._missed_new = self._missed_old = 0.0
        """The calls that each version should have had since its last reported call."""
        self._has_new = self._has_old = False
        """Whether each version has had a call within that time. A provider reports only one."""
        self._is_warmed_up = not has_warm_up

    @property
    def blind_ms(self) -> int:
        """The time for which the versions could not be compared."""
        is_silent = self.is_new_silent or self.is_old_silent
        return self._uncalled_ms if is_silent else self._uncovered_ms

    @property
    def is_new_silent(self) -> bool:
        return not self._has_new and self._missed_new >= EXPECTED_CALLS_MAX

    @property
    def is_old_silent(self) -> bool:
        return not self._has_old and self._missed_old >= EXPECTED_CALLS_MAX

    def add(self, samples: Iterable[Sample], share: float) -> None:
        """Add a believable report. ``share`` is the new version's, in percent."""
        new = old = 0
        for each in samples:
            calls = each.counts.requests + each.counts.overdue
            new, old = (new + calls, old) if each.is_new else (new, old + calls)
            self._is_warmed_up |= each.is_new and each.warmth != "ignored"
        odds = share / (100 - share)
        self._missed_new = 0 if new else self._missed_new + old * odds
        self._missed_old = 0 if old else self._missed_old + new / odds
        self.has_reports = True
        self._has_new, self._has_old = self._has_new or new > 0, self._has_old or old > 0
        if not (self.is_new_silent or self.is_old_silent):
            self.held_ms += self.pending_ms * self._is_warmed_up
            self.pending_ms = self._uncovered_ms = 0
        if self._has_new and self._has_old:
            self._uncalled_ms, self._has_new, self._has_old = 0, False, False

    def advance(self, elapsed_ms: int, *, is_healthy: bool) -> None:
        """Let time pass while the new version has a share and an instance."""
        self._uncovered_ms += elapsed_ms
        self._uncalled_ms += elapsed_ms
        self.pending_ms = min(self.pending_ms + elapsed_ms, COVERED_MS_MAX) if is_healthy else 0

    def hold_again(self) -> None:
        """Count the hold time from zero again."""
        self.held_ms = self.pending_ms = 0
