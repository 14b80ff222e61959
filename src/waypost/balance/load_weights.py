"""Turns what the instances of a service report of their load into weights for all consumers.

One consumer of a hundred sees too few answers to know which instance is slow.  The instance sees
all of them.  By Little's law, the time for which its requests were open, over the number that it
answered, is its response time.  That average finds an instance that stays slow, and the number of
requests that are open now finds one that has just begun to be.

An instance that is worse than usual gets much less, and a better one no more.  If consumers
preferred the best, all of them would take the same one (Mitzenmacher, How Useful Is Old
Information?, 2000).  Each instance is assumed to have given one usual answer, too, so one that gets
no calls soon looks usual again.  The exponents were chosen in ``benchmarks/balancing``.
"""

from bisect import bisect_left
from collections.abc import Collection
from itertools import accumulate
from typing import Final

from waypost.model import InstanceId, LoadReport

REPORT_S: Final = 0.05
"""The shortest round: how often busy providers report, and consumers are told."""
LIGHTEST: Final = 0.003
_DECAY: Final = 0.95
"""How much of the past is kept in each round."""
_SPEED_EXPONENT: Final = 8
_QUEUE_EXPONENT: Final = 1.5
_ALIKE_S: Final = 0.003
"""Added to response times, so that a difference far below it does not count."""
_FAILURE: Final = 8
"""A failure counts like an answer that took so many usual times, or failing would look fast."""
_ROUNDS_OPEN: Final = 4
_ROUNDS_SILENT: Final = 200
_PROCESSES_MAX: Final = 256


class _Sums:
    __slots__ = ("by_process", "completed", "failed", "open", "open_s", "round")

    def __init__(self) -> None:
        self.completed = self.failed = self.open_s = self.open = 0.0
        self.round = 0
        self.by_process: dict[int, tuple[int, float]] = {}
        """The round of each one's last report, and its open requests."""


class LoadWeights:
    """The recent reports of one service."""

    def __init__(self) -> None:
        self._sums: dict[InstanceId, _Sums] = {}
        self._round = 0

    def __len__(self) -> int:
        return len(self._sums)

    def add(self, load: LoadReport) -> None:
        sums = self._sums.get(load.id) or self._sums.setdefault(load.id, _Sums())
        sums.completed += load.completed
        sums.failed += load.failed
        sums.open_s += load.open_s
        sums.round = self._round
        if len(sums.by_process) > _PROCESSES_MAX:
            sums.by_process.clear()
        sums.by_process[load.process] = self._round, load.open

    def take(self) -> dict[InstanceId, float]:
        """End a round, and return the weights that are below the usual one, which is 1."""
        now = self._round = self._round + 1
        self._sums = {name: s for name, s in self._sums.items() if now - s.round < _ROUNDS_SILENT}
        if not self._sums:
            return {}
        for sums in self._sums.values():
            sums.open = sum(n for at, n in sums.by_process.values() if now - at <= _ROUNDS_OPEN)
        usual_s, usual_open = _usual(self._sums.values())
        weights: dict[InstanceId, float] = {}
        for name, sums in self._sums.items():
            usual_times = (sums.open_s + sums.completed * _ALIKE_S) / (usual_s + _ALIKE_S)
            speed = (sums.completed + sums.failed + 1) / (usual_times + _FAILURE * sums.failed + 1)
            room = (1 + usual_open) / (1 + sums.open)
            weight = min(speed, 1) ** _SPEED_EXPONENT * min(room, 1) ** _QUEUE_EXPONENT
            if weight < 0.9:
                weights[name] = max(round(weight, 3), LIGHTEST)
            sums.completed *= _DECAY
            sums.failed *= _DECAY
            sums.open_s *= _DECAY
        return weights


def _usual(everybody: Collection[_Sums]) -> tuple[float, float]:
    """The median response time and the mean of open requests, over answers and not instances.

    Otherwise slow instances would be the usual ones once they are half of all.
    """
    responding = sorted((s.open_s / s.completed, s.completed) for s in everybody if s.completed)
    if not responding:
        return 1.0, sum(sums.open for sums in everybody) / len(everybody)
    upto = list(accumulate(completed for _, completed in responding))
    median_s, _ = responding[bisect_left(upto, upto[-1] / 2)]
    return median_s, sum(sums.open * sums.completed for sums in everybody) / upto[-1]
