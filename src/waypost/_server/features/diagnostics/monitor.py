"""Detect the problems that only show over time, or across the whole catalog.

All durations are measured on the monotonic clock, so a jump of the wall clock has no effect.
"""

import os
from collections import deque
from collections.abc import Callable, Generator, Iterator
from itertools import islice, repeat
from statistics import median
from typing import Final, Literal

from msgspec.structs import replace

from waypost._net.open_files import files_max
from waypost._protocol.diagnostics import Cause
from waypost._protocol.health_checks import MAINTENANCES
from waypost._protocol.problems import NodeProblem, Severity
from waypost._protocol.statuses import CONNECT, NO_INSTANCE
from waypost._server.catalog.eviction import Census
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.diagnostics.agents import AgentSurvey
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.rollouts import RolloutSurvey
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import Shows, per_service
from waypost._server.runtime.scheduler import scheduler
from waypost.model import (
    Record,
    Revision,
    ServiceName,
    is_drained,
    is_lane,
    is_pickable,
    is_resolvable,
)

WINDOW_NS: Final = 15 * 60 * 1_000_000_000
"""How long elections, evictions and slow syncs are counted.

The window is long enough for an alert to reach an operator before the problem disappears.
"""
ELECTIONS_MAX: Final = 5
"""The tolerated number of leader changes per window. It allows a rolling restart of five nodes."""
EXPIRED_MIN: Final = 20
"""The tolerated number of evictions per window in a small registry, where crashes are rare."""
EXPIRED_SHARE: Final = 10
"""A larger registry tolerates the eviction of one in this many instances per window."""
SLOW_SYNC_S: Final = 0.05
"""The median sync time above which a disk is slow. This is a third of the election timeout."""
SYNCS_MIN: Final = 5
"""The number of syncs that is needed to rate a disk, so that a few outliers have no effect."""
FILES_SHARE: Final = 0.7
"""The share of the open-file limit that may be in use. The rest leaves time to raise the limit."""
_FILE_SAMPLES: Final = 100
"""The number of descriptors to check, which estimates the share in use to about one percent."""
_SAMPLE_NS: Final = 1_000_000_000
"""The interval between samples of a counter, which bounds the number of samples in the window."""
_SCAN_STEPS: Final = 1_000
"""The number of instances to examine per tick, which takes about 2 ms."""
_SCAN_PAUSE_TICKS: Final = 10
"""The ticks between two scans. Without a pause, busy services would cost 3 % of the CPU time."""
_SURVEY_NS: Final = 1_000_000_000
"""The interval between reviews of the calls, agents and rollouts. Every alert takes longer."""

_State = Literal["lost", "suspect", "out of use", "too few", "partly silent"]
"""The reason why a service has no healthy instance, or not enough of them."""
_MESSAGES: Final[dict[_State | Cause, str]] = {
    "crashed": (
        "There is no instance of {0}, because the last one has crashed or expired. Start one, or "
        "run 'waypost deregister {1}' if the service is retired."
    ),
    "declared": (
        "There is no instance of {0}, which the configuration declares. Start an instance, or "
        "remove the declaration."
    ),
    "called": (
        "There is no instance of {0}, which clients are calling. Start an instance, or correct the "
        "name in the callers."
    ),
    "lost": (
        "There is no usable instance of {0}, because the instances have expired or are critical."
    ),
    "suspect": "Only suspect instances of {0} are left, which consumers still call.",
    "out of use": (
        "There is no usable instance of {0}, because the instances are starting or were taken out "
        "of use."
    ),
    "too few": "There are fewer usable instances of {0} than the configuration declares.",
    "partly silent": "Most instances of {0}, or of its main version, are suspect.",
}
_CALL_ERRORS: Final = {
    "": "",
    CONNECT: " The callers cannot connect.",
    NO_INSTANCE: " The callers find no instance.",
}
_DEGRADED: Final = ("too few", "partly silent")
_ERRORS: Final = ("crashed", "declared", "lost", "suspect")
"""The states that are errors. A called service is not, because any client can invent a name."""


class RecentIncrease:
    """The increase of a counter during the last ``WINDOW_NS``."""

    def __init__(self, read: Callable[[], int]) -> None:
        self._read = read
        self._before_window = 0
        self._samples: deque[tuple[int, int]] = deque()

    def update(self, now_ns: int) -> int:
        """Sample the counter, and return its increase."""
        samples, count = self._samples, self._read()
        while samples and now_ns - samples[0][0] > WINDOW_NS:
            _, self._before_window = samples.popleft()
        if not samples or (count != samples[-1][1] and now_ns - samples[-1][0] >= _SAMPLE_NS):
            samples.append((now_ns, count))
        return count - self._before_window


class Monitor:
    """Checks a node periodically, and adds the results to the node's problems."""

    def __init__(
        self, node: Node, missing: MissingServices, traffic: Traffic, rollouts: RolloutSurvey
    ) -> None:
        self._node, self._missing, self._traffic = node, missing, traffic
        self.agents = AgentSurvey(node)
        self._rollouts = rollouts
        self._survey_at_ns: int | None = 0
        """The time of the next survey, or None during one."""
        self._elections = RecentIncrease(lambda: node.engine.trace.elections)
        self._expired = RecentIncrease(lambda: node.liveness.expired)
        self._changed = set(node.catalog.services.by_name)
        self._down: dict[ServiceName, _State] = {}
        self._evicted_from: set[ServiceName] = set()
        """The services in which a usable instance has crashed, until the scan finds another."""
        self._scan = self._scan_changed()
        node.observers.on_services_changed.append(self._changed.update)
        node.observers.on_applied.append(self._note_evictions)
        node.on_tick.extend((self._continue_scan, self._begin_survey))
        for source in (self._check_elections, self._check_disk, self._check_leases, _check_files):
            node.problems.add(source)
        for filtered in (self._check_services, self._check_calls, self._rollouts.problems):
            node.problems.add_filtered(filtered)
        node.problems.add(self.agents.problems, is_private=True)

    def _check_elections(self) -> Iterator[NodeProblem]:
        if (count := self._elections.update(self._node.clock())) > ELECTIONS_MAX:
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
            yield NodeProblem("LeasesExpiring", "warning", message, command=command)

    def _check_disk(self) -> Iterator[NodeProblem]:
        syncs = self._node.engine.trace.recent_syncs_s(WINDOW_NS / 1e9)
        if len(syncs) >= SYNCS_MIN and (typical_s := median(syncs)) > SLOW_SYNC_S:
            message = (
                f"A disk sync takes {typical_s * 1000:.0f} ms, which slows down writes. Move the "
                "data directory to a faster or less busy disk."
            )
            yield NodeProblem("SlowDisk", "warning", message)

    def _check_services(self, shows: Shows, _with_private: bool) -> Iterator[NodeProblem]:
        if self._node.is_cut_off:
            return
        states: dict[ServiceName, _State | Cause] = {**self._down, **self._missing.causes()}
        for state, message in _MESSAGES.items():
            names = {name: "" for name in states if states[name] == state and shows(name)}
            kind = "ServiceDegraded" if state in _DEGRADED else "ServiceDown"
            severity: Severity = "error" if state in _ERRORS else "warning"
            yield from per_service(kind, severity, state, message, names)

    def _note_evictions(self, _: Revision, applied: Applied) -> None:
        for record in applied.crashed:
            if is_resolvable(record):
                self._evicted_from.add(record.instance.service)

    def _check_calls(self, shows: Shows, with_private: bool) -> Iterator[NodeProblem]:
        notes = {
            service: f"(reported by {identity})" if with_private and identity else ""
            for service, identity in self._traffic.call_health.failing.items()
            if shows(service)
        }
        for problem in per_service("CallsFailing", "error", "", "The calls to {0} fail.", notes):
            now = self._traffic.store.summary(problem.service)
            status = now.main_error if now else ""
            cause = _CALL_ERRORS.get(status, f" The most frequent error is {status}.")
            yield replace(problem, message=problem.message + cause)

    def _begin_survey(self) -> None:
        if self._survey_at_ns is not None and self._node.clock() >= self._survey_at_ns:
            self._survey_at_ns = None
            scheduler().run(self._survey())

    def _survey(self) -> Iterator[None]:
        missing = self._missing

        def exists(name: ServiceName) -> bool:
            return missing.has_instances(name) or missing.cause_of(name) in ("declared", "crashed")

        try:
            yield from self._traffic.judge_calls(exists)
            yield from missing.update()
            yield from self.agents.update()
            yield from self._rollouts.update()
        finally:
            self._survey_at_ns = self._node.clock() + _SURVEY_NS

    def _continue_scan(self) -> None:
        # Work faster if there is a backlog, so that the set of changed services stays bounded.
        for is_done in islice(self._scan, _SCAN_STEPS + len(self._changed) // 50):
            if is_done:
                return

    def _scan_changed(self) -> Iterator[bool]:
        """Update the set of services that are down, in small steps. Yield True to end a tick."""
        while True:
            while self._changed:
                name = self._changed.pop()
                state = None if is_lane(name) else (yield from self._state_of(name))
                if state is None:
                    self._down.pop(name, None)
                else:
                    self._down[name] = state
                if state in (None, "suspect", *_DEGRADED) and name not in self._changed:
                    self._evicted_from.discard(name)
                yield False
            yield from repeat(True, _SCAN_PAUSE_TICKS)

    def _state_of(self, name: ServiceName) -> Generator[bool, None, _State | None]:
        """Return a service's state, or None if it has enough healthy instances or none at all."""
        state: _State | None = None
        has_expired = name in self._evicted_from or self._missing.crash_of(name) is not None
        declared, healthy = self._node.catalog.declarations.services.get(name), 0
        for record in self._node.catalog.records(name):
            healthy += is_pickable(record)
            if healthy and (declared is None or healthy >= declared.min_instances):
                return "partly silent" if (yield from self._needs_silent(name)) else None
            if is_resolvable(record) or state == "suspect":
                state = "suspect"
            elif has_expired or self._has_failed(record):
                state = "lost"
            else:
                state = state or "out of use"
            yield False
        return "too few" if healthy else state

    def _needs_silent(self, name: ServiceName) -> Generator[bool, None, bool]:
        """Return True if a service has a silent instance that its heard ones cannot replace."""
        catalog = self._node.catalog
        if not catalog.services.silent:
            return False
        census, silent_by_version = Census(catalog.routing(name)), dict[str, Record]()
        for record in catalog.records(name):
            census.add(record)
            if record.suspect and is_resolvable(record):
                silent_by_version[record.instance.version] = record
            yield False
        return not all(
            census.is_half_heard(each) or census.has_heard_larger_share(each)
            for each in silent_by_version.values()
        )

    def _has_failed(self, record: Record) -> bool:
        if record.health != "critical" or is_drained(record):
            return False
        table = self._node.catalog.checks
        checks = (*table.own(key_of(record)), *table.of_node(record.instance.node))
        return not any(each.check.id.startswith(MAINTENANCES) for each in checks)


def _check_files() -> Iterator[NodeProblem]:
    limit = files_max()
    if _is_short_of_files(limit):
        message = (
            f"More than {FILES_SHARE:.0%} of the {limit} file descriptors are in use. Raise the "
            "limit with 'ulimit -n' or systemd's LimitNOFILE=, or add a node."
        )
        yield NodeProblem("FewFilesLeft", "error", message)


def _is_short_of_files(limit: int) -> bool:
    # Listing the open files is too slow with many clients, so check evenly spaced descriptors. The
    # lowest free descriptor would be misleading, because every closed connection leaves a gap.
    free = (n for n in range(_FILE_SAMPLES, 0, -1) if not _is_open(limit * n // _FILE_SAMPLES - 1))
    tolerated = round((1 - FILES_SHARE) * _FILE_SAMPLES)
    return len(list(islice(free, tolerated))) < tolerated


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True
