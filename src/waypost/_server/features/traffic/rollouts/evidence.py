"""The statistical test that shows whether a new version has more bad calls than the old one.

A *bad call* is a call with one kind of fault, such as a failed or a slow one. If the new version
gets a tenth of the calls, it should also have about a tenth of the bad calls. Each bad call of the
new version then adds much evidence against it, and each one of the old version removes a little.
An outage that hits both versions gives no evidence.

The test weighs the hypothesis that the new version is just as bad as is tolerated against three
*alternatives*, in which it is 2, 8 or 32 times worse than that. For each alternative, ``Evidence``
keeps a *log ratio*: the logarithm of how much likelier that alternative makes the bad calls so far.

``joint_evidence`` combines the log ratios into one number on the same scale, the *strength*, which
is compared with ``SUSPICION``, ``DOUBT`` and ``PROOF``. It may be read at any time without raising
the rate of false alarms (Ville's inequality; see Lindon and Malek, Anytime-Valid Inference for
Multinomial Count Data, NeurIPS 2022).

Clients report their calls every few seconds. These *report intervals* are numbered.
"""

from math import log, log1p
from typing import Final, NamedTuple

ERROR_FACTOR: Final = 1.25
"""The factor by which the new version's rate of any kind of error may exceed the old version's."""
PROOF: Final = log(100)
"""The strength that proves a fault.

A version at the tolerated limit reaches it with a chance of about 1%. An equally good version is
well inside that limit, and reaches it far less often.
"""
DOUBT: Final = log(5)
"""The strength that keeps a new version from being labeled "passed", although it proves nothing."""
SUSPICION: Final = log(1.5)
"""The strength that makes a rollout last longer. One unexplained error can reach it."""
TIMES_WORSE: Final = (2, 8, 32)
"""The alternatives that are tested. Small ones find mild faults, and large ones react quickly."""
LOG_RATIO_MIN: Final = -5.0
"""The floor of a log ratio.

With a floor, neither a good start nor one consumer's reports can hide a later fault for long.
"""
_LOG_RATIO_MIN_AT_STEP: Final = -1.0
"""The floor when a rollout raises the share of calls, which can overload a good version."""
_GAIN_MAX_BY_INTERVALS: Final = {2: 4.5, 3: 2.25}
"""The most that one report interval may add to a log ratio, by the intervals that a proof needs.

The calls that one pause or reset affects are not independent, so a proof must span several
intervals. One interval too few adds at most 4.5, which is just below ``PROOF`` (about 4.6).
"""


class Peak(NamedTuple):
    """The report interval that has added most to a log ratio. ``joint_evidence`` reads it."""

    gain: float
    """The amount that the interval has added above 0, and that was not lost again since."""
    interval: int


class Evidence:
    """The log ratios for one kind of bad call in the reports of one reporter, by alternative."""

    __slots__ = ("_at_interval_start", "_interval", "gain_max", "log_ratios", "peaks")

    def __init__(self, intervals_min: int) -> None:
        """``intervals_min`` is the number of report intervals that a proof needs at least."""
        self.gain_max = _GAIN_MAX_BY_INTERVALS[intervals_min]
        """The most that one report interval can add to a log ratio."""
        self.log_ratios = [0.0] * len(TIMES_WORSE)
        self.peaks = [Peak(gain=0.0, interval=0)] * len(TIMES_WORSE)
        self.begin_interval(0)

    def begin_interval(self, interval: int) -> None:
        """Remember the current log ratios, from which the gain of this interval is measured."""
        self._interval = interval
        self._at_interval_start = self.log_ratios.copy()

    def begin_step(self) -> None:
        """Limit how much the good results of earlier steps of the rollout count in the next one."""
        self.log_ratios = [max(value, _LOG_RATIO_MIN_AT_STEP) for value in self.log_ratios]
        self.begin_interval(self._interval)

    def add(self, bad_new: float, bad_old: float, allowed_odds: float) -> None:
        """Add the bad calls that the two versions have had during the same time.

        ``allowed_odds`` is the tolerated ratio of ``bad_new`` to ``bad_old``.
        """
        # At the tolerated limit, this is the chance that a bad call was served by the new version.
        chance = allowed_odds / (1 + allowed_odds)
        for alternative, times in enumerate(TIMES_WORSE):
            gain = _log_likelihood_ratio(bad_new, bad_old, chance, times)
            self._add_within_limits(alternative, gain)
            self._update_peak(alternative)

    def _add_within_limits(self, alternative: int, gain: float) -> None:
        """Change a log ratio, but keep it above the floor and within this interval's limit."""
        ceiling = self._at_interval_start[alternative] + self.gain_max
        floored = max(self.log_ratios[alternative] + gain, LOG_RATIO_MIN)
        self.log_ratios[alternative] = min(floored, ceiling)

    def _update_peak(self, alternative: int) -> None:
        """Adjust the peak of a log ratio that has just changed."""
        log_ratio = self.log_ratios[alternative]
        peak = self.peaks[alternative]
        gain_above_zero = log_ratio - max(self._at_interval_start[alternative], 0)
        if gain_above_zero > peak.gain:
            self.peaks[alternative] = Peak(gain_above_zero, self._interval)
        elif peak.gain and log_ratio < peak.gain:
            # The log ratio has fallen, so only this much of the peak remains in it.
            self.peaks[alternative] = Peak(max(log_ratio, 0), peak.interval)


def _log_likelihood_ratio(bad_new: float, bad_old: float, chance: float, times: int) -> float:
    """Return the logarithm of how much likelier the bad calls are under an alternative.

    At the tolerated limit, a bad call belongs to the new version with ``chance``, and to the old
    one with ``1 - chance``. The alternative multiplies the first by ``times``, and divides both by
    their new sum, ``1 + (times - 1) * chance``. The ratio thus has a factor of ``times`` for each
    bad call of the new version, and is divided by that sum for each bad call of either version.
    """
    return bad_new * log(times) - (bad_new + bad_old) * log1p((times - 1) * chance)
