"""Decide the states of the workers and jobs, and report their problems and metrics.

A *worker* is a program that runs continuously, and a *job* is one that runs to completion. A *run*
is one process of a program. A run is *lost* if it has ended without an exit code or a reported
failure, because the registry lost contact with it.

The catalog has the runs. This node also tracks how long a worker has lacked replicas, or a job's
run has been lost. That becomes a problem only after ``GRACE_NS``, to allow for a restart or a
reconnection.
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.programs import (
    KILLED_AT_STOP,
    ProgramHealth,
    ProgramRun,
    ProgramState,
)
from waypost._protocol.problems import NodeProblem, Severity
from waypost._server.catalog.runs import split_runs
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crash_loops import LOOP_CRASHES, worker_loops
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, sorted_cooperatively
from waypost._server.runtime.problems import Shows, per_service
from waypost.model import Revision, ServiceName

GRACE_NS: Final = 15_000_000_000
"""How long a worker may lack replicas, or a job be out of contact, before that is a problem.

It allows for a restart. Together with the lease, a dead machine is still reported within 30 s.
"""
STEADY_MS: Final = 10_000
"""How long a replica must run to count after a failure. A crash loop is then one problem."""
_RECOVERED_MS: Final = 60_000
"""How long a replica must run after a crash loop to count as up. Most programs load faster."""
_KILL_SHOWN_MS: Final = 10 * 60_000
"""How long it is a problem that a stopping worker had to be killed. It lets an alert fire."""
_LISTED_MAX: Final = 5
"""The number of running processes that a list of all programs shows for each."""
_LOST: Final = "lost contact with the registry, so it was probably killed or its machine is down"
_PROBLEMS: Final[dict[ProgramState, tuple[str, Severity, str]]] = {
    "down": ("WorkerDown", "error", "No replica of the worker {0} stays running."),
    "failed": ("JobFailed", "error", "The latest run of the job {0} has failed."),
    "overdue": ("JobOverdue", "error", "The job {0} has missed a scheduled run."),
    "degraded": ("WorkerDegraded", "warning", "The worker {0} has missing or failing replicas."),
}
"""The kind, the severity and the message of each state that is a problem."""


class ProgramStates:
    """The only source of the state of a worker or a job."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lacking_ns: dict[ServiceName, int] = {}
        """The time since which each worker has lacked replicas, or each job has had a lost run."""
        self._faulty: dict[ServiceName, ProgramHealth] = {}
        """The programs whose state was a problem when ``judge`` last saw them."""
        node.observers.on_applied.append(self._judge_changed)
        node.problems.add_filtered(self._problems)

    def update(self) -> Steps[None]:
        """Judge all programs, and forget those that are no longer declared."""
        table = self._node.catalog.declarations
        for name in {*table.workers, *table.jobs, *self._lacking_ns, *self._faulty}:
            self.judge(name)
            yield

    def _judge_changed(self, _: Revision, applied: Applied) -> None:
        for name in applied.ran:
            self.judge(name)

    async def listed(self, shows: Callable[[str], bool]) -> list[ProgramHealth]:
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
            for program in await self.listed(shows)
        ]
        return [metric("waypost_program_state", states)]

    def judge(self, name: ServiceName, *, with_all_runs: bool = False) -> ProgramHealth | None:
        """Return the state of a program, or None if it is not declared.

        This also updates the program's entries in ``_lacking_ns`` and ``_faulty``.
        """
        catalog = self._node.catalog
        self._faulty.pop(name, None)
        kind = catalog.declarations.program_kind(name)
        if not kind:
            self._lacking_ns.pop(name, None)
            return None

        running, ended = split_runs(catalog, name)
        minimum = None
        if kind == "worker":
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
    ) -> tuple[ProgramState, str]:
        """Return the state of a worker that needs ``minimum`` replicas, and an explanation."""
        now_ms = self._node.writes.cluster_ms(self._node.clock())
        count = len(running)
        failure = _failure_of(ended[-1]) if ended else ""
        if failure:  # A restarted replica may fail again, so it counts only after a while.
            count = sum(now_ms - run.since_ms >= STEADY_MS for run in running)
        lacks_replicas = self._has_lacked_too_long(name, is_lacking=count < minimum)

        loops = worker_loops(self._node.catalog, name, now_ms)
        if loops:
            return _judge_crash_loop(loops[-1], running, now_ms)

        if not lacks_replicas:
            killed = [run for run in ended if _is_recent_kill(run, now_ms)]
            if killed:
                why = f"{_named('A replica', killed[-1])} {KILLED_AT_STOP}."
                return "degraded", f"{why} Raise drain, or set the stop_signal that it obeys."
            return ("running" if running else "absent"), ""

        why = f"It has {count} of the {minimum} that it needs. " if minimum > 1 else ""
        if failure:
            why += f"{_named('A replica', ended[-1])} {failure}. Read its log, and restart it."
        else:
            why += "Start it with 'waypost run --file', or change the declaration."
        return ("degraded" if count else "down"), why

    def _judge_job(
        self, name: ServiceName, running: list[Run], ended: list[Run]
    ) -> tuple[ProgramState, str]:
        """Return the state of a job, and an explanation."""
        # An ended run that still names its session was lost, and has not reported its end.
        has_lost_run = any(run.session for run in ended)
        has_grace_ended = self._has_lacked_too_long(name, is_lacking=has_lost_run)
        if not has_grace_ended:
            ended = [run for run in ended if not run.session]  # These may still reconnect.

        overdue = [run for run in running if self._is_overdue(run)]
        if overdue:
            why = f"{_named('The run', overdue[0])} is still going, and holds up the next one."
            return "overdue", f"{why} Stop it, and give the job a timeout or a longer interval."

        if not ended:
            return "never ran", ""
        failure = _failure_of(ended[-1])
        if not failure:
            return "succeeded", ""
        why = f"{_named('The run', ended[-1])} {failure}. Read its log, and run it again."
        return "failed", why

    def _is_overdue(self, run: Run) -> bool:
        now_ms = self._node.writes.cluster_ms(self._node.clock())
        return run.due_in_ms is not None and now_ms - run.since_ms >= run.due_in_ms

    def _has_lacked_too_long(self, name: ServiceName, *, is_lacking: bool) -> bool:
        """Record whether a program lacks a replica or run now. Return True after ``GRACE_NS``."""
        # Restart the grace while this node has no quorum, because clients need time to return.
        if not is_lacking or self._node.is_cut_off:
            self._lacking_ns.pop(name, None)
            return False

        now_ns = self._node.clock()
        since_ns = self._lacking_ns.setdefault(name, now_ns)
        return now_ns - since_ns >= GRACE_NS

    def _problems(self, shows: Shows, _with_private: bool) -> Iterator[NodeProblem]:
        if self._node.is_cut_off or not self._faulty:
            return

        for state, (kind, severity, message) in _PROBLEMS.items():
            plural = "jobs" if kind.startswith("Job") else "workers"
            names = [name for name, health in self._faulty.items() if health.state == state]
            notes = dict.fromkeys(filter(shows, names), "")  # No name gets a note in the message.

            # ``per_service`` names the first few programs. Its last problem may sum up the others,
            # and then has no name. Programs are no services, so the name becomes the subject.
            for problem in per_service(kind, severity, "", message, notes):
                name = problem.service
                why = self._faulty[name].why if name else ""
                yield replace(
                    problem,
                    message=f"{problem.message} {why}".strip(),
                    subject=name,
                    service="",
                    command=f"waypost list {plural} --namespace /",
                )


def _is_recent_kill(run: Run, now_ms: int) -> bool:
    return run.failure == KILLED_AT_STOP and now_ms - run.since_ms < _KILL_SHOWN_MS


def _judge_crash_loop(crash: Run, running: list[Run], now_ms: int) -> tuple[ProgramState, str]:
    """Return the state of a worker that keeps crashing, which its restarts do not change."""
    has_steady_replica = any(
        run.crashes < LOOP_CRASHES or now_ms - run.since_ms >= _RECOVERED_MS for run in running
    )
    why = (
        f"{_named('A replica', crash)} has crashed {crash.crashes} times in a row. The last time, "
        f"it {crash.failure}. Read its log, and fix the cause."
    )
    return ("degraded" if has_steady_replica else "down"), why


def _failure_of(ended: Run) -> str:
    """Return how a run has failed, as the end of a sentence, or "" if it has succeeded."""
    return _LOST if ended.exit_code is None and not ended.failure else ended.failure


def _named(noun: str, run: Run) -> str:
    version = f" of version {run.version}" if run.version else ""
    return f"{noun}{version} on {run.host}"


def _view(run: Run, *, is_running: bool) -> ProgramRun:
    view = ProgramRun(run.id, run.host, run.version, "running", run.time_ms, run.exit_code, "")
    if is_running:
        return view

    failure = _failure_of(run)
    if not failure:
        return replace(view, state="ended", failure=failure)
    return replace(view, state="failed" if run.failure else "lost", failure=failure)
