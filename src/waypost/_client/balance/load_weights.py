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

from waypost._client.balance._averages import median_low
from waypost.model import InstanceId, LoadReport

# The shortest interval between load reports, and between weight updates, which are called rounds.
# It is short because stale weights would send all consumers to the same instances.
REPORT_S: Final = 0.05

# The minimum weight of an instance. A slow instance must still receive a few calls, so that its
# recovery can be detected.
LIGHTEST: Final = 0.003

_NEARLY_NORMAL: Final = 0.9  # A weight of at least this is not published, and so counts as 1.

# The factor by which each round multiplies the load totals, so that they reflect about the last 20
# rounds.
_DECAY: Final = 0.95

# How strongly slow responses and long request queues reduce a weight. The exponents were tuned with
# benchmarks/balancing.
_SPEED_EXPONENT: Final = 8
_QUEUE_EXPONENT: Final = 1.5

# An offset that is added to response times before they are compared, so that differences of about a
# millisecond do not affect the weights.
_ALIKE_S: Final = 0.003

# Each failure counts as this many typical response times. Without this penalty, an instance that
# fails quickly would appear fast. Rejections are reported as failures too.
_FAILURE: Final = 8

# The number of rounds for which a reported count of open requests stays valid, which bridges the
# gap when the next report is late.
_ROUNDS_OPEN: Final = 4

# The number of rounds without a report after which an instance's data is discarded. Its load totals
# have decayed to almost zero by that time.
_ROUNDS_SILENT: Final = 200

# The maximum number of worker processes tracked per instance. Without a limit, entries would
# accumulate as a server replaces its workers.
_PROCESSES_MAX: Final = 256


class _Sums:
    """The decaying totals of one instance's load reports.

    ``completed``, ``failed`` and ``open_s`` are sums of the fields of ``LoadReport``.
    """

    # This class is not a struct, whose slower assignments would make a round take 8% longer.
    __slots__ = (
        "by_process",
        "completed",
        "failed",
        "open_requests",
        "open_s",
        "registered_weight",
        "round",
    )

    def __init__(self) -> None:
        self.completed = 0.0
        self.failed = 0.0
        self.open_s = 0.0
        self.open_requests = 0.0  # The open requests of all processes, as of the latest round.
        self.round = 0  # The round in which the latest report arrived.
        self.registered_weight = 1.0

        # The latest report of each process, by process id: the round in which it arrived, and its
        # count of open requests.
        self.by_process: dict[int, tuple[int, float]] = {}

    def failure_rate(self) -> float:
        if not self.failed:
            return 0.0
        return self.failed / (self.completed + self.failed)

    def count_open(self, current_round: int) -> float:
        """Return the open requests of the processes that have reported recently."""
        return sum(
            open_requests
            for reported_round, open_requests in self.by_process.values()
            if current_round - reported_round <= _ROUNDS_OPEN
        )

    def decay(self) -> None:
        self.completed *= _DECAY
        self.failed *= _DECAY
        self.open_s *= _DECAY


class LoadWeights:
    """Aggregates the recent load reports of one service."""

    def __init__(self) -> None:
        self._sums: dict[InstanceId, _Sums] = {}
        self._round = 0

    def __len__(self) -> int:
        return len(self._sums)

    def add(self, load: LoadReport, weight: float = 1.0) -> None:
        """Record a report of an instance that has a positive registered ``weight``."""
        sums = self._sums.get(load.id)
        if sums is None:
            sums = _Sums()
            self._sums[load.id] = sums

        sums.completed += load.completed
        sums.failed += load.failed
        sums.open_s += load.open_s
        sums.round = self._round
        sums.registered_weight = weight

        if len(sums.by_process) > _PROCESSES_MAX:
            sums.by_process.clear()
        sums.by_process[load.process] = self._round, load.open

    def take(self) -> dict[InstanceId, float]:
        """Compute the weights and decay the totals. Return only weights that are well below 1."""
        self._round += 1
        self._sums = {
            instance_id: sums
            for instance_id, sums in self._sums.items()
            if self._round - sums.round < _ROUNDS_SILENT
        }
        if not self._sums:
            return {}

        for sums in self._sums.values():
            sums.open_requests = sums.count_open(self._round)
        usual_s, usual_open = _usual(self._sums.values())
        # Failures that all instances have, as from a bad path or a per-user rate limit, say nothing
        # about any of them. Up to twice the median rate is noise.
        normal_rate = 2 * median_low(sums.failure_rate() for sums in self._sums.values())

        weights: dict[InstanceId, float] = {}
        for instance_id, sums in self._sums.items():
            weight = _weight_of(sums, usual_s, usual_open, normal_rate)
            if weight < _NEARLY_NORMAL:
                weights[instance_id] = max(round(weight, 3), LIGHTEST)
            sums.decay()
        return weights


def _weight_of(sums: _Sums, usual_s: float, usual_open: float, normal_rate: float) -> float:
    """Compare an instance's speed and its queue with the usual ones of its service.

    Apart from the corrections below, ``speed = responses * usual_s / open_s``. An instance whose
    responses take twice the usual time therefore has a speed of 0.5.
    """
    excess_failures = max(sums.failed - normal_rate * (sums.completed + sums.failed), 0)

    # Measure the time that the instance has spent on its requests, in usual response times. An
    # excess failure counts as one more response, which took ``_FAILURE`` usual times.
    usual_times_open = (sums.open_s + sums.completed * _ALIKE_S) / (usual_s + _ALIKE_S)
    usual_times_spent = usual_times_open + _FAILURE * excess_failures
    responses = sums.completed + excess_failures

    # A speed of 1 is normal. Adding 1 to both terms credits the instance with one usual response.
    speed = (responses + 1) / (usual_times_spent + 1)

    # The room is below 1 if the instance has more open requests than is usual for its weight.
    room = (1 + usual_open * sums.registered_weight) / (1 + sums.open_requests)
    return float(min(speed, 1) ** _SPEED_EXPONENT * min(room, 1) ** _QUEUE_EXPONENT)


def _usual(everybody: Collection[_Sums]) -> tuple[float, float]:
    """Return the service's median response time and its open requests per unit of weight.

    Both statistics weight each instance by its number of completed requests. Without this
    weighting, slow instances would be treated as normal as soon as half of the instances were slow.
    """
    responding = [sums for sums in everybody if sums.completed]
    if not responding:
        total_open = sum(sums.open_requests for sums in everybody)
        total_weight = sum(sums.registered_weight for sums in everybody)
        # Without any response, the response time is unknown, and one second stands in for it.
        return 1.0, total_open / total_weight

    by_response_time = sorted((sums.open_s / sums.completed, sums.completed) for sums in responding)
    running_totals = list(accumulate(completed for _, completed in by_response_time))
    total_completed = running_totals[-1]
    median_s, _ = by_response_time[bisect_left(running_totals, total_completed / 2)]

    # Both means count each instance in proportion to its completed requests.
    mean_open = sum(sums.open_requests * sums.completed for sums in everybody) / total_completed
    mean_weight = sum(
        sums.registered_weight * (sums.completed / total_completed) for sums in everybody
    )
    return median_s, mean_open / (mean_weight or 1.0)
