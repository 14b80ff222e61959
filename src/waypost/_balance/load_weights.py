"""Converts the load reports of a service's instances into weights for all consumers.

With many consumers, each sees too few responses to identify a slow instance, but the instance
itself sees all of its requests. By Little's law, its response time is the total time that requests
were open divided by the number completed. This average detects a persistently slow instance, and
the current number of open requests detects a sudden slowdown.

A worse-than-typical instance gets a much lower weight, but a better instance gets no bonus. If
consumers preferred the best instance, they would all rush to it (Mitzenmacher, How Useful Is Old
Information?, 2000). Each instance is also credited with one typical response, so an instance
without traffic soon returns to the normal weight.
"""

from bisect import bisect_left
from collections.abc import Collection
from itertools import accumulate
from typing import Final

from waypost._balance._averages import median_low
from waypost.model import InstanceId, LoadReport

REPORT_S: Final = 0.05
"""The shortest interval between load reports, and between weight updates.

Stale weights would make all consumers send their calls to the same instances, so the interval is
short.
"""
LIGHTEST: Final = 0.003
"""The minimum weight of an instance.

A slow instance must still receive a few calls, so that its recovery can be detected.
"""
_DECAY: Final = 0.95
"""The factor by which the load totals are multiplied at each weight update.

With this factor, the totals reflect roughly the last 20 updates.
"""
_SPEED_EXPONENT: Final = 8
"""The exponent that controls how strongly slow responses reduce an instance's weight.

The value was tuned with ``benchmarks/balancing``.
"""
_QUEUE_EXPONENT: Final = 1.5
"""The exponent that controls how strongly a long request queue reduces an instance's weight.

The value was tuned with ``benchmarks/balancing``.
"""
_ALIKE_S: Final = 0.003
"""An offset that is added to response times before they are compared.

The offset keeps differences of about a millisecond from affecting the weights.
"""
_FAILURE: Final = 8
"""Each failure counts as this many typical response times.

Without this penalty, an instance that fails quickly would appear fast. Rejections are
reported as failures too.
"""
_ROUNDS_OPEN: Final = 4
"""The number of weight updates for which a reported count of open requests stays valid.

Keeping the count for several updates bridges the gap when the next report is late.
"""
_ROUNDS_SILENT: Final = 200
"""The number of weight updates without a report after which an instance's data is discarded.

After this many updates, the instance's load totals have decayed to almost zero.
"""
_PROCESSES_MAX: Final = 256
"""The maximum number of worker processes tracked per instance.

Without a limit, entries would accumulate as a server replaces its workers.
"""


class _Sums:
    __slots__ = ("by_process", "completed", "failed", "open", "open_s", "round", "weight")

    def __init__(self) -> None:
        self.completed = self.failed = self.open_s = self.open = 0.0
        self.round = 0
        self.weight = 1.0
        self.by_process: dict[int, tuple[int, float]] = {}
        """A map from each process id to the process's latest report.

        Each value contains the number of the weight update in which the report arrived, and the
        reported count of open requests.
        """


class LoadWeights:
    """Aggregates the recent load reports of one service."""

    def __init__(self) -> None:
        self._sums: dict[InstanceId, _Sums] = {}
        self._round = 0

    def __len__(self) -> int:
        return len(self._sums)

    def add(self, load: LoadReport, weight: float = 1.0) -> None:
        """Record a report of an instance that has a positive registered ``weight``."""
        sums = self._sums.get(load.id) or self._sums.setdefault(load.id, _Sums())
        sums.completed += load.completed
        sums.failed += load.failed
        sums.open_s += load.open_s
        sums.round = self._round
        sums.weight = weight

        if len(sums.by_process) > _PROCESSES_MAX:
            sums.by_process.clear()
        sums.by_process[load.process] = self._round, load.open

    def take(self) -> dict[InstanceId, float]:
        """Compute the weights and decay the totals. Return only weights that are well below 1."""
        now = self._round = self._round + 1
        self._sums = {name: s for name, s in self._sums.items() if now - s.round < _ROUNDS_SILENT}
        if not self._sums:
            return {}

        for sums in self._sums.values():
            sums.open = sum(n for at, n in sums.by_process.values() if now - at <= _ROUNDS_OPEN)
        usual_s, usual_open = _usual(self._sums.values())

        # Failures that all instances have, as from a bad path or a per-user rate limit, say nothing
        # about any of them. Up to twice the median rate is noise.
        normal_rate = 2 * median_low(
            s.failed and s.failed / (s.completed + s.failed) for s in self._sums.values()
        )

        weights: dict[InstanceId, float] = {}
        for name, sums in self._sums.items():
            usual_times = (sums.open_s + sums.completed * _ALIKE_S) / (usual_s + _ALIKE_S)
            failed = max(sums.failed - normal_rate * (sums.completed + sums.failed), 0)
            speed = (sums.completed + failed + 1) / (usual_times + _FAILURE * failed + 1)
            room = (1 + usual_open * sums.weight) / (1 + sums.open)
            weight = min(speed, 1) ** _SPEED_EXPONENT * min(room, 1) ** _QUEUE_EXPONENT
            if weight < 0.9:
                weights[name] = max(round(weight, 3), LIGHTEST)

            sums.completed *= _DECAY
            sums.failed *= _DECAY
            sums.open_s *= _DECAY
        return weights


def _usual(everybody: Collection[_Sums]) -> tuple[float, float]:
    """Return the service's median response time and its open requests per unit of weight.

    Both statistics weight each instance by its number of completed requests. Without this
    weighting, slow instances would be treated as normal as soon as half of the instances were slow.
    """
    responding = sorted(
        (sums.open_s / sums.completed, sums.completed) for sums in everybody if sums.completed
    )
    if not responding:
        return 1.0, sum(sums.open for sums in everybody) / sum(sums.weight for sums in everybody)

    upto = list(accumulate(completed for _, completed in responding))
    median_s, _ = responding[bisect_left(upto, upto[-1] / 2)]
    capacity = sum(sums.weight * (sums.completed / upto[-1]) for sums in everybody) or 1.0
    return median_s, sum(sums.open * sums.completed for sums in everybody) / upto[-1] / capacity
