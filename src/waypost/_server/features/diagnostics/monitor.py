"""Detect the problems that only show over time, or across the whole catalog.

All durations are measured on the monotonic clock, so a jump of the wall clock has no effect.

The node's tick drives two background jobs, both in time slices. ``_survey`` reviews the calls about
once per second, followed by the reviews of other features. ``ServiceScan`` judges the services that
may have changed.
"""

import os
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from waypost._base.os.open_files import files_max
from waypost._base.protocol.problems import NodeProblem
from waypost._client.balance._averages import median
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.service_problems import ServiceProblems, ServiceScan
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.runtime.scheduler import scheduler
from waypost.model import ServiceName

# How long elections, evictions and slow syncs are counted. That is long enough for an alert to
# reach an operator before the problem disappears.
WINDOW_NS: Final = 15 * 60 * 1_000_000_000

# The tolerated number of leader changes per window. It allows a rolling restart of five nodes.
ELECTIONS_MAX: Final = 5

# The tolerated number of evictions per window in a small registry, where crashes are rare.
EXPIRED_MIN: Final = 20

# A larger registry tolerates the eviction of one in this many instances per window.
EXPIRED_SHARE: Final = 10
# A disk is slow above this median sync time, which is a third of the election timeout.
SLOW_SYNC_S: Final = 0.05

# The number of syncs that is needed to rate a disk, so that a few outliers have no effect.
SYNCS_MIN: Final = 5

# The share of the open-file limit that may be in use. The rest leaves time to raise the limit.
FILES_SHARE: Final = 0.7
# Checking this many descriptors estimates the share in use to about one percent.
_FILE_SAMPLES: Final = 100
# The interval between samples of a counter, which bounds the number of samples in the window.
_SAMPLE_NS: Final = 1_000_000_000
# The interval between reviews of the calls, agents and rollouts. Every alert takes longer.
_SURVEY_NS: Final = 1_000_000_000


class _Sample(NamedTuple):
    at_ns: int
    total: int


class RecentIncrease:
    """The increase of a counter during the last ``WINDOW_NS``."""

    def __init__(self, read: Callable[[], int]) -> None:
        self._read = read
        # The counter's value in the newest sample that has left the window.
        self._before_window = 0
        self._samples: deque[_Sample] = deque()

    def update(self, now_ns: int) -> int:
        """Sample the counter, and return its increase."""
        samples = self._samples
        count = self._read()

        while samples and now_ns - samples[0].at_ns > WINDOW_NS:
            self._before_window = samples.popleft().total

        if samples:
            latest = samples[-1]
            is_due = count != latest.total and now_ns - latest.at_ns >= _SAMPLE_NS
        else:
            is_due = True
        if is_due:
            samples.append(_Sample(now_ns, count))

        return count - self._before_window


class Monitor:
    """Checks a node periodically, and adds the results to the node's problems."""

    def __init__(
        self,
        node: Node,
        missing: MissingServices,
        traffic: Traffic,
        states: ServiceStates,
    ) -> None:
        self._node = node
        self._missing = missing
        self._traffic = traffic
        self.services = ServiceProblems(node, traffic)
        # The reviews of other features. They run in this order, after that of the services.
        self.on_survey: list[Callable[[], Steps[None]]] = []

        self._survey_at_ns = 0
        self._is_surveying = False
        self._elections = RecentIncrease(lambda: node.engine.trace.elections)
        self._expired = RecentIncrease(lambda: node.liveness.evicted_count)
        self._scan = ServiceScan(node, states, self.services)

    def attach(self) -> None:
        node = self._node
        self.services.attach()
        self._scan.attach()
        node.on_tick.extend((self._scan.on_tick, self._begin_survey))
        for check in (self._check_elections, self._check_disk, self._check_leases, _check_files):
            node.problems.add(check)

    def _check_elections(self) -> Iterator[NodeProblem]:
        count = self._elections.update(self._node.clock())
        if count > ELECTIONS_MAX:
            message = (
                f"The leader changed {count} times in 15 minutes. Look for a member that keeps "
                "restarting, has a slow disk or is short of CPU."
            )
            yield NodeProblem("FrequentElections", "warning", message)

    def _check_leases(self) -> Iterator[NodeProblem]:
        count = self._expired.update(self._node.clock())
        if count > max(EXPIRED_MIN, self._node.catalog.services.instance_count // EXPIRED_SHARE):
            message = f"{count} instances were evicted in 15 minutes."
            command = "waypost history --since 15m --namespace /"
            yield NodeProblem(
                "LeasesExpiring", "warning", message, command=command, scope="clients"
            )

    def _check_disk(self) -> Iterator[NodeProblem]:
        syncs = self._node.engine.trace.recent_syncs_s(WINDOW_NS / 1e9)
        if len(syncs) < SYNCS_MIN:
            return

        typical_s = median(syncs)
        if typical_s > SLOW_SYNC_S:
            message = (
                f"A disk sync takes {typical_s * 1000:.0f} ms, which slows down writes. Move the "
                "data directory to a faster or less busy disk."
            )
            yield NodeProblem("SlowDisk", "warning", message)

    def _begin_survey(self) -> None:
        if not self._is_surveying and self._node.clock() >= self._survey_at_ns:
            self._is_surveying = True
            scheduler().run(self._survey())

    def _survey(self) -> Iterator[None]:
        missing = self._missing

        def exists(name: ServiceName) -> bool:
            return missing.has_instances(name) or missing.cause_of(name) in ("declared", "crashed")

        try:
            yield from self._traffic.judge_calls(exists)
            yield from missing.update()
            self._scan.queue_uncertain_services()
            yield from self.services.update_dependencies()
            for review in self.on_survey:
                yield from review()
        finally:
            self._survey_at_ns = self._node.clock() + _SURVEY_NS
            self._is_surveying = False


def _check_files() -> Iterator[NodeProblem]:
    limit = files_max()
    if _is_short_of_files(limit):
        message = (
            f"More than {FILES_SHARE:.0%} of the {limit} file descriptors are in use. Raise the "
            "limit with 'ulimit -n' or systemd's LimitNOFILE=, or add a node."
        )
        yield NodeProblem("FewFilesLeft", "error", message)


def _is_short_of_files(limit: int) -> bool:
    """Estimate whether more than ``FILES_SHARE`` of the file descriptors are in use."""
    # Listing the open files is too slow with many clients, so check evenly spaced descriptors. The
    # lowest free descriptor would be misleading, because every closed connection leaves a gap.
    free_needed = round((1 - FILES_SHARE) * _FILE_SAMPLES)
    free = 0
    for sample in range(_FILE_SAMPLES, 0, -1):
        descriptor = limit * sample // _FILE_SAMPLES - 1
        if not _is_open(descriptor):
            free += 1
        if free >= free_needed:
            return False
    return True


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True
