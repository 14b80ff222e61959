"""Turn the runs of the workers and jobs into states, problems and metrics.

The lists ``running`` and ``ended`` have the oldest run first. ``ended`` includes the lost runs,
with which the registry has lost contact, so that it never learned how they ended. ``Run.since_ms``
is the end of a run that has reported its end, and otherwise its start.

Two faults often end by themselves: a worker has too few replicas during a restart, and a job's run
loses its connection for a moment. They are ignored for ``GRACE_NS``.
"""

from collections.abc import Callable, Iterator
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.native.declarations import EntryKind
from waypost._base.protocol.native.programs import (
    KILLED_AT_STOP,
    MEMORY_ADVICE,
    ProgramHealth,
    ProgramRun,
    ProgramState,
    is_memory_failure,
)
from waypost._base.protocol.problems import NodeProblem, Severity
from waypost._server.catalog.configuration.applications import (
    application_of,
    is_deploying,
    is_paused,
)
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS, split_runs
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.applications.missed_runs import MissedRuns, missed_machines_of
from waypost._server.features.applications.singletons import Roles, roles_of, unconfirmed_runs
from waypost._server.features.diagnostics.crashes import LOOP_CRASHES, clock_text, is_replaced
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, sorted_cooperatively
from waypost._server.runtime.problems import Shows, listed, split_for_summary
from waypost.model import Revision, ServiceName

# How long a replica must run, after a failure, until it counts toward the worker's minimum.
# Otherwise, each restart of a crashing worker would end its problem, and each crash begin a new
# one.
STEADY_MS: Final = 10_000
# How long a replica must run after a crash loop to count as up. Most programs load faster.
_RECOVERED_MS: Final = 60_000

# How long the kill of a worker is reported as a problem. The time lets an alert fire.
_KILL_SHOWN_MS: Final = 10 * 60_000

_LOST: Final = "lost contact with the registry, so it was probably killed or its machine is down"

# How long a worker may lack replicas, or a job be out of contact, before that is a problem. It
# allows for a restart. Together with the lease, a dead machine is still reported within 30 s.
GRACE_NS: Final = 15_000_000_000
# How long a singleton may have no active replica. A takeover needs up to 20 s.
_SINGLETON_GRACE_NS: Final = 60_000_000_000

# The number of running processes that a list of all programs shows for each.
_LISTED_MAX: Final = 5


_Label = ProgramState | Literal["missed"]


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

    worker = catalog.declarations.workers.get(name)
    if loops and worker is not None and worker.singleton:
        # A singleton's loop includes the machines of its first crashes.
        first_ms = loops[-1].first_crash_ms
        return [run for run in ended if run.crashes and run.first_crash_ms == first_ms]
    return loops


def recent_memory_kills(running: list[Run], ended: list[Run], now_ms: int) -> list[Run]:
    """Return a worker's runs that the memory limit has lately killed, unless a deploy followed."""
    replicas = [(run.version, run.since_ms) for run in running]
    return [
        run
        for run in ended
        if is_memory_failure(run.failure)
        and now_ms - run.since_ms < _KILL_SHOWN_MS
        and not is_replaced(run.version, run.since_ms, replicas)
    ]


def _advice(failure: str, otherwise: str) -> str:
    return MEMORY_ADVICE if is_memory_failure(failure) else otherwise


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
        why += " " + _advice(crash.failure, "Read its log, and fix the cause.")
    else:
        why += (
            f" It has been running since {clock_text(restarted[-1].time_ms)}. Without another "
            f"crash, this problem ends at {clock_text(crash.time_ms + CRASH_GAP_MS)}."
        )
        if is_memory_failure(crash.failure):
            why += f" {MEMORY_ADVICE}"
        elif now_ms - restarted[-1].since_ms < _RECOVERED_MS:
            why += " Read its log, unless you have fixed the cause."
    return _Verdict("degraded" if is_any_replica_up else "down", why)


def _judge_singleton_loop(crash: Run, *, has_recovered: bool) -> _Verdict:
    """Judge a singleton that keeps crashing, on any machines."""
    why = (
        f"It has crashed {crash.crashes} times in a row. The last time, at "
        f"{clock_text(crash.time_ms)}, {_named('the replica', crash)} {crash.failure}. "
        f"{_advice(crash.failure, 'Read its log, and fix the cause.')} Without another crash, this "
        f"problem ends at {clock_text(crash.time_ms + CRASH_GAP_MS)}."
    )
    return _Verdict("degraded" if has_recovered else "down", why)


def _judge_inactive_singleton(roles: Roles) -> _Verdict:
    """Judge a singleton that has only standbys."""
    hosts = listed(sorted({run.host for run in roles.standbys}))
    if roles.is_locked:
        cause = "another process holds its lock. Find that with 'waypost key list', and stop it."
    else:
        cause = "none has taken its free lock. Run 'waypost logs' there to see why."
    return _Verdict("down", f"It has only standbys, on {hosts}, and {cause}")


def _judge_worker_below_minimum(steady: int, minimum: int, ended: list[Run]) -> _Verdict:
    """Judge a worker that has ``steady`` replicas, but needs ``minimum``."""
    why = f"It has {steady} of the {minimum} that it needs. " if minimum > 1 else ""
    failure = _latest_failure(ended)
    if failure:
        advice = _advice(failure, "Read its log, and restart it.")
        why += f"{_named('A replica', ended[-1])} {failure}. {advice}"
    else:
        why += "Start it with 'waypost run --file', or change the declaration."
    return _Verdict("degraded" if steady else "down", why)


def _judge_normal_worker(running: list[Run], ended: list[Run], now_ms: int) -> _Verdict:
    """Judge a worker that has no crash loop and no lasting shortage of replicas."""
    killed = [run for run in ended if _is_recent_kill(run, now_ms)]
    killed += recent_memory_kills(running, ended, now_ms)
    if killed:
        why = f"{_named('A replica', killed[-1])} {killed[-1].failure}."
        advice = _advice(killed[-1].failure, "Raise drain, or set the stop_signal that it obeys.")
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
    advice = _advice(failure, "Read its log, and run it again.")
    return _Verdict("failed", f"{_named('The run', ended[-1])} {failure}. {advice}")


def _why_missed(machines: list[str], *, is_singleton: bool) -> str:
    place = f"{'any of ' if is_singleton and len(machines) > 1 else ''}{listed(machines)}"
    return (
        f"A run was due over five minutes ago, but none has been recorded on {place}. Check that "
        "the machine is up, and read 'waypost logs' there. To start a stopped timer, repeat the "
        "deploy."
    )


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
_PROBLEMS: Final[dict[_Label, _ProblemTemplate]] = {
    "down": _ProblemTemplate("WorkerDown", "error", "No replica of the worker {0} stays running."),
    "failed": _ProblemTemplate("JobFailed", "error", "The latest run of the job {0} has failed."),
    "overdue": _ProblemTemplate("JobOverdue", "error", "A run of the job {0} takes too long."),
    "missed": _ProblemTemplate("JobMissed", "error", "The job {0} has not started on schedule."),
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

    def has_expired(self, name: ServiceName, grace_ns: int = GRACE_NS) -> bool:
        """Return True if a program's fault has lasted for its grace."""
        started_ns = self.started_ns.get(name)
        return started_ns is not None and self._node.clock() - started_ns >= grace_ns


class ProgramStates:
    """Decides the state of each worker and job, for all parts that show it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._grace = _GraceTimers(node)
        self._missed_runs = MissedRuns(node)
        # The explanation of each problem that a program had when `judge` last saw it.
        self._faulty: dict[ServiceName, dict[_Label, str]] = {}

    def attach(self) -> None:
        self._node.observers.on_applied.append(self._judge_changed)
        self._node.problems.add_filtered(self._problems)

    def update(self) -> Steps[None]:
        """Judge all programs, and forget those that are no longer declared."""
        yield from self._missed_runs.update()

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
            ({"program": program.name, "kind": program.kind, "state": state}, 1.0)
            for program in await self.list_states(shows)
            for state in self._faulty.get(program.name, [program.state])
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
        roles = roles_of(catalog, name, running)
        minimum = None
        table: EntryKind = "workers" if kind == "worker" else "jobs"
        has_paused = not running and is_paused(catalog, table, name)
        if has_paused:
            self._grace.update(name, has_fault=False)
            minimum = 0 if kind == "worker" else None
            state, why = _Verdict("absent", "It is paused, because it has replicas = 0.")
        elif kind == "worker":
            minimum = catalog.declarations.workers[name].min_instances
            if catalog.declarations.workers[name].singleton:
                state, why = self._judge_singleton(name, minimum, roles, running, ended)
            else:
                state, why = self._judge_worker(name, minimum, running, ended)
        else:
            state, why = self._judge_job(name, running, ended)

        faults: dict[_Label, str] = {state: why} if state in _PROBLEMS else {}
        is_singleton = roles.is_singleton
        if kind == "job":
            is_singleton = catalog.declarations.jobs[name].singleton
            if machines := missed_machines_of(catalog, name):
                state = state if faults else "overdue"  # Released clients know no further state.
                faults["missed"] = _why_missed(machines, is_singleton=is_singleton)
                why = " ".join(faults.values())
        if faults:
            self._faulty[name] = faults

        count = len(running)
        running.sort(key=lambda run: run is roles.active)  # The active one is always listed.
        if not with_all_runs:
            running = running[-_LISTED_MAX:]
            ended = ended[-1:]

        unconfirmed = unconfirmed_runs(self._node, roles)
        runs = [
            replace(_view(run), is_standby=run in roles.standbys, is_unconfirmed=run in unconfirmed)
            for run in running
        ]
        runs += map(_ended_view, reversed(ended))
        is_missed = "missed" in faults
        return ProgramHealth(
            name, kind, state, why, count, minimum, runs, is_singleton, is_missed, has_paused
        )

    def why_down(self, name: ServiceName) -> str:
        """Return the explanation of a worker that was down when it was last judged, or ""."""
        return self._faulty.get(name, {}).get("down", "")

    def _judge_singleton(
        self, name: ServiceName, minimum: int, roles: Roles, running: list[Run], ended: list[Run]
    ) -> _Verdict:
        """Judge a singleton worker by its active replica. Standbys prove nothing."""
        catalog = self._node.catalog
        now_ms = self._now_ms()
        is_active = roles.active is not None

        # A deploy stops all replicas before it starts any. It does not end an earlier problem.
        stored = application_of(catalog, "workers", name)
        is_replacing = stored is not None and is_deploying(stored, now_ms)
        is_excused = is_replacing and not self._grace.has_expired(name, _SINGLETON_GRACE_NS)
        self._grace.update(name, has_fault=minimum > 0 and not is_active and not is_excused)

        if loop := worker_loops(catalog, name, now_ms):
            has_recovered = is_active and now_ms - loop[-1].since_ms >= _RECOVERED_MS
            return _judge_singleton_loop(loop[-1], has_recovered=has_recovered)
        if self._grace.has_expired(name, _SINGLETON_GRACE_NS):
            if running:
                return _judge_inactive_singleton(roles)
            return _judge_worker_below_minimum(0, minimum, ended)

        verdict = _judge_normal_worker(running, ended, now_ms)
        return _Verdict("absent") if verdict.state == "running" and not is_active else verdict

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

        for state in _PROBLEMS:
            names = [name for name, faults in self._faulty.items() if state in faults]
            yield from self._problems_of(state, sorted(filter(shows, names)))

    def _problems_of(self, state: _Label, names: list[str]) -> Iterator[NodeProblem]:
        """Yield a problem for each of the first few programs, and one for all the others."""
        kind, severity, message = _PROBLEMS[state]
        plural = "jobs" if kind.startswith("Job") else "workers"
        command = f"waypost list {plural} --namespace /"

        singles, others = split_for_summary(names)
        for name in singles:
            text = f"{message.format(name)} {self._faulty[name][state]}".strip()
            yield NodeProblem(kind, severity, text, subject=name, command=command, scope="clients")

        if others:
            text = message.format(listed(others))
            yield NodeProblem(kind, severity, text, subject="", command=command, scope="clients")


def _may_reconnect(ended: Run) -> bool:
    """Return True if a run only counts as ended because its session with the registry is gone."""
    return bool(ended.session)


def _view(run: Run) -> ProgramRun:
    return ProgramRun(
        run.id, run.host, run.version, "running", run.time_ms, run.exit_code, failure=""
    )


def _ended_view(run: Run) -> ProgramRun:
    view = _view(run)
    failure = _failure_of(run)
    if not failure:
        return replace(view, state="ended")
    return replace(view, state="failed" if run.failure else "lost", failure=failure)
