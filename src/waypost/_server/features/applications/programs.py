"""Turn the runs of the workers and jobs into states, problems and metrics.

The lists ``running`` and ``ended`` have the oldest run first. ``ended`` includes the lost runs,
with which the registry has lost contact, so that it never learned how they ended. ``Run.since_ms``
is the end of a run that has reported its end, and otherwise its start.

Two faults often end by themselves: a worker has too few replicas during a restart, and a job's run
loses its connection for a moment. They are ignored for ``GRACE_NS``.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.native.programs import (
    KILLED_AT_STOP,
    ProgramHealth,
    ProgramRun,
    ProgramState,
)
from waypost._base.protocol.problems import NodeProblem, Severity
from waypost._server.catalog.configuration.applications import is_paused
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS, split_runs
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crashes import LOOP_CRASHES, clock_text, is_replaced
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, sorted_cooperatively
from waypost._server.runtime.problems import NAMES_MAX, Shows, listed
from waypost.model import Revision, ServiceName

# How long a replica must run, after a failure, until it counts toward the worker's minimum.
# Otherwise, each restart of a crashing worker would end its problem, and each crash begin a new
# one.
STEADY_MS: Final = 10_000
# How long a replica must run after a crash loop to count as up. Most programs load faster.
_RECOVERED_MS: Final = 60_000

# How long the kill of a stopping worker is reported as a problem. The time lets an alert fire.
_KILL_SHOWN_MS: Final = 10 * 60_000

_LOST: Final = "lost contact with the registry, so it was probably killed or its machine is down"

# How long a worker may lack replicas, or a job be out of contact, before that is a problem. It
# allows for a restart. Together with the lease, a dead machine is still reported within 30 s.
GRACE_NS: Final = 15_000_000_000

# The number of running processes that a list of all programs shows for each.
_LISTED_MAX: Final = 5


class _Verdict(NamedTuple):
    state: ProgramState
    why: str = ""  # An explanation with advice, if the state is a problem.


def worker_loops(catalog: Catalog, name: ServiceName, now_ms: int) -> list[Run]:
    """Return the crashed runs that belong to a worker's current crash loops, oldest first."""
    running, ended = split_runs(catalog, name)
    replicas = [(run.version, run.since_ms) for run in running]

    loops = list[Run]()
    for run in ended:
        is_recent_crash = bool(run.failure) and now_ms - run.since_ms < CRASH_GAP_MS
        is_repeated = is_recent_crash and run.crashes >= LOOP_CRASHES
        if is_repeated and not is_replaced(run.version, run.first_crash_ms, replicas):
            loops.append(run)
    return loops


def _failure_of(ended: Run) -> str:
    """Return how a run has failed, as the end of a sentence, or "" if it has succeeded."""
    is_lost = ended.exit_code is None and not ended.failure
    return _LOST if is_lost else ended.failure


def _count_steady_replicas(running: list[Run], ended: list[Run], now_ms: int) -> int:
    """Return the number of replicas that count toward a worker's minimum."""
    if not _latest_failure(ended):
        return len(running)
    return sum(now_ms - run.since_ms >= STEADY_MS for run in running)


def _judge_crash_loop(crash: Run, running: list[Run], now_ms: int) -> _Verdict:
    """Judge a worker that keeps crashing. ``crash`` is the latest crash of the loop."""
    is_any_replica_up = any(
        run.crashes < LOOP_CRASHES or now_ms - run.since_ms >= _RECOVERED_MS for run in running
    )
    why = (
        f"{_named('A replica', crash)} has crashed {crash.crashes} times in a row. The last time, "
        f"at {clock_text(crash.time_ms)}, it {crash.failure}."
    )

    restarted = [
        run for run in running if run.host == crash.host and run.since_ms >= crash.since_ms
    ]
    if not restarted:
        why += " Read its log, and fix the cause."
    else:
        why += (
            f" It has been running since {clock_text(restarted[-1].time_ms)}. Without another "
            f"crash, this problem ends at {clock_text(crash.time_ms + CRASH_GAP_MS)}."
        )
        if now_ms - restarted[-1].since_ms < _RECOVERED_MS:
            why += " Read its log, unless you have fixed the cause."
    return _Verdict("degraded" if is_any_replica_up else "down", why)


def _judge_worker_below_minimum(steady: int, minimum: int, ended: list[Run]) -> _Verdict:
    """Judge a worker that has ``steady`` replicas, but needs ``minimum``."""
    why = f"It has {steady} of the {minimum} that it needs. " if minimum > 1 else ""
    failure = _latest_failure(ended)
    if failure:
        why += f"{_named('A replica', ended[-1])} {failure}. Read its log, and restart it."
    else:
        why += "Start it with 'waypost run --file', or change the declaration."
    return _Verdict("degraded" if steady else "down", why)


def _judge_normal_worker(running: list[Run], ended: list[Run], now_ms: int) -> _Verdict:
    """Judge a worker that has no crash loop and no lasting shortage of replicas."""
    killed = [run for run in ended if _is_recent_kill(run, now_ms)]
    if killed:
        why = f"{_named('A replica', killed[-1])} {KILLED_AT_STOP}."
        advice = "Raise drain, or set the stop_signal that it obeys."
        ends = f"This problem ends at {clock_text(killed[-1].time_ms + _KILL_SHOWN_MS)}."
        return _Verdict("degraded", f"{why} {advice} {ends}")
    return _Verdict("running" if running else "absent")


def judge_job(running: list[Run], ended: list[Run], now_ms: int) -> _Verdict:
    """Judge a job by a run that takes too long, or else by the latest run that has ended."""
    overdue = [run for run in running if _is_overdue(run, now_ms)]
    if overdue:
        why = f"{_named('The run', overdue[0])} is still going, and holds up the next one."
        advice = "Stop it, and give the job a timeout or a longer interval."
        return _Verdict("overdue", f"{why} {advice}")

    if not ended:
        return _Verdict("never ran")
    failure = _latest_failure(ended)
    if not failure:
        return _Verdict("succeeded")
    why = f"{_named('The run', ended[-1])} {failure}. Read its log, and run it again."
    return _Verdict("failed", why)


def _latest_failure(ended: list[Run]) -> str:
    """Return how the latest ended run has failed, or "" if it has succeeded or there is none."""
    return _failure_of(ended[-1]) if ended else ""


def _is_overdue(running: Run, now_ms: int) -> bool:
    """Return True if a scheduled job's next run is due, while this one has not ended."""
    return running.due_in_ms is not None and now_ms - running.since_ms >= running.due_in_ms


def _is_recent_kill(ended: Run, now_ms: int) -> bool:
    return ended.failure == KILLED_AT_STOP and now_ms - ended.since_ms < _KILL_SHOWN_MS


def _named(noun: str, run: Run) -> str:
    """Return the subject of a sentence about a run, such as "A replica of version 2 on web-1"."""
    version = f" of version {run.version}" if run.version else ""
    return f"{noun}{version} on {run.host}"


class _ProblemTemplate(NamedTuple):
    kind: str
    severity: Severity
    message: str  # A sentence in which {0} is the name of a program, or a list of names.


# The states that are problems.
_PROBLEMS: Final[dict[ProgramState, _ProblemTemplate]] = {
    "down": _ProblemTemplate("WorkerDown", "error", "No replica of the worker {0} stays running."),
    "failed": _ProblemTemplate("JobFailed", "error", "The latest run of the job {0} has failed."),
    "overdue": _ProblemTemplate("JobOverdue", "error", "The job {0} has missed a scheduled run."),
    "degraded": _ProblemTemplate(
        "WorkerDegraded", "warning", "The worker {0} has missing or failing replicas."
    ),
}


class _GraceTimers:
    """Measures how long each program has had a fault that may end by itself."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.started_ns: dict[ServiceName, int] = {}

    def update(self, name: ServiceName, *, has_fault: bool) -> None:
        """Start a program's timer when its fault begins, and remove it when the fault ends."""
        # Restart the grace while this node has no quorum, because clients need time to return.
        if has_fault and not self._node.is_cut_off:
            self.started_ns.setdefault(name, self._node.clock())
        else:
            self.started_ns.pop(name, None)

    def has_expired(self, name: ServiceName) -> bool:
        """Return True if a program's fault has lasted for ``GRACE_NS``."""
        started_ns = self.started_ns.get(name)
        return started_ns is not None and self._node.clock() - started_ns >= GRACE_NS


class ProgramStates:
    """Decides the state of each worker and job, for all parts that show it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._grace = _GraceTimers(node)
        # The programs whose state was a problem when `judge` last saw them.
        self._faulty: dict[ServiceName, ProgramHealth] = {}

    def attach(self) -> None:
        self._node.observers.on_applied.append(self._judge_changed)
        self._node.problems.add_filtered(self._problems)

    def update(self) -> Steps[None]:
        """Judge all programs, and forget those that are no longer declared."""
        table = self._node.catalog.declarations
        for name in {*table.workers, *table.jobs, *self._grace.started_ns, *self._faulty}:
            self.judge(name)
            yield

    def _judge_changed(self, _: Revision, applied: Applied) -> None:
        for name in applied.ran:
            self.judge(name)

    async def list_states(self, shows: Callable[[str], bool]) -> list[ProgramHealth]:
        """Return the states of the selected programs by name, those with a problem first."""
        table = self._node.catalog.declarations
        names = await sorted_cooperatively([*table.workers, *table.jobs])
        programs = list[ProgramHealth]()
        async for name in cooperatively(names):
            if shows(name) and (health := self.judge(name)):
                programs.append(health)
        return sorted(programs, key=lambda program: program.state not in _PROBLEMS)

    async def metrics(self, shows: Callable[[str], bool]) -> list[Metric]:
        states = [
            ({"program": program.name, "kind": program.kind, "state": program.state}, 1.0)
            for program in await self.list_states(shows)
        ]
        return [metric("waypost_program_state", states)]

    def judge(self, name: ServiceName, *, with_all_runs: bool = False) -> ProgramHealth | None:
        """Return the state of a program, or None if it is not declared.

        This also updates the program's grace timer, and its entry in ``_faulty``.
        """
        catalog = self._node.catalog
        self._faulty.pop(name, None)
        kind = catalog.declarations.program_kind(name)
        if not kind:
            self._grace.update(name, has_fault=False)
            return None

        running, ended = split_runs(catalog, name)
        minimum = None
        if not running and is_paused(catalog, "workers" if kind == "worker" else "jobs", name):
            self._grace.update(name, has_fault=False)
            minimum = 0 if kind == "worker" else None
            state, why = _Verdict("absent", "It is paused, because it has replicas = 0.")
        elif kind == "worker":
            minimum = catalog.declarations.workers[name].min_instances
            state, why = self._judge_worker(name, minimum, running, ended)
        else:
            state, why = self._judge_job(name, running, ended)

        count = len(running)
        if not with_all_runs:
            running = running[-_LISTED_MAX:]
            ended = ended[-1:]

        runs = [_view(run, is_running=True) for run in running]
        runs += [_view(run, is_running=False) for run in reversed(ended)]
        health = ProgramHealth(name, kind, state, why, count, minimum, runs)

        if state in _PROBLEMS:
            self._faulty[name] = health
        return health

    def _judge_worker(
        self, name: ServiceName, minimum: int, running: list[Run], ended: list[Run]
    ) -> _Verdict:
        now_ms = self._now_ms()
        steady = _count_steady_replicas(running, ended, now_ms)
        self._grace.update(name, has_fault=steady < minimum)

        loop_crashes = worker_loops(self._node.catalog, name, now_ms)
        if loop_crashes:
            return _judge_crash_loop(loop_crashes[-1], running, now_ms)
        if self._grace.has_expired(name):
            return _judge_worker_below_minimum(steady, minimum, ended)
        return _judge_normal_worker(running, ended, now_ms)

    def _judge_job(self, name: ServiceName, running: list[Run], ended: list[Run]) -> _Verdict:
        """Judge a job. During the grace, the runs that may reconnect do not count as ended."""
        self._grace.update(name, has_fault=any(_may_reconnect(run) for run in ended))
        if not self._grace.has_expired(name):
            ended = [run for run in ended if not _may_reconnect(run)]
        return judge_job(running, ended, self._now_ms())

    def _now_ms(self) -> int:
        return self._node.writes.cluster_ms(self._node.clock())

    def _problems(self, shows: Shows, _: Shows | None) -> Iterator[NodeProblem]:
        if self._node.is_cut_off or not self._faulty:
            return

        for state, template in _PROBLEMS.items():
            names = [name for name, health in self._faulty.items() if health.state == state]
            yield from self._problems_of(template, sorted(filter(shows, names)))

    def _problems_of(self, template: _ProblemTemplate, names: list[str]) -> Iterator[NodeProblem]:
        """Yield a problem for each of the first few programs, and one for all the others."""
        kind, severity, message = template
        plural = "jobs" if kind.startswith("Job") else "workers"
        command = f"waypost list {plural} --namespace /"

        for name in names[:NAMES_MAX]:
            text = f"{message.format(name)} {self._faulty[name].why}".strip()
            yield NodeProblem(kind, severity, text, subject=name, command=command, scope="clients")

        others = names[NAMES_MAX:]
        if others:
            text = message.format(listed(others))
            yield NodeProblem(kind, severity, text, subject="", command=command, scope="clients")


def _may_reconnect(ended: Run) -> bool:
    """Return True if a run only counts as ended because its session with the registry is gone."""
    return bool(ended.session)


def _view(run: Run, *, is_running: bool) -> ProgramRun:
    view = ProgramRun(
        run.id, run.host, run.version, "running", run.time_ms, run.exit_code, failure=""
    )
    if is_running:
        return view

    failure = _failure_of(run)
    if not failure:
        return replace(view, state="ended")
    return replace(view, state="failed" if run.failure else "lost", failure=failure)
