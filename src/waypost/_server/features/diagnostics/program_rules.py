"""The rules that turn the runs of a worker or a job into a state and an explanation.

A *worker* is a program that runs continuously, and a *job* is one that runs to completion. A *run*
is one process of a program, and a worker's running processes are its *replicas*. A run is *lost* if
the registry has lost contact with it, and so never learned how it ended.

The lists ``running`` and ``ended`` are sorted with the oldest run first, and ``ended`` includes the
lost runs. ``Run.since_ms`` is the end of a run that has reported its end, and otherwise its start.
"""

from typing import Final, NamedTuple

from waypost._protocol.native.programs import KILLED_AT_STOP, ProgramState
from waypost._server.catalog.runs import CRASH_GAP_MS
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crash_loops import LOOP_CRASHES, clock_text

STEADY_MS: Final = 10_000
"""How long a replica must run, after a failure, until it counts toward the worker's minimum.

Otherwise, each restart of a crashing worker would end its problem, and each crash begin a new one.
"""
_RECOVERED_MS: Final = 60_000
"""How long a replica must run after a crash loop to count as up. Most programs load faster."""
_KILL_SHOWN_MS: Final = 10 * 60_000
"""How long it is a problem that a stopping worker had to be killed. It lets an alert fire."""
_LOST: Final = "lost contact with the registry, so it was probably killed or its machine is down"


class Verdict(NamedTuple):
    """The state of a program."""

    state: ProgramState
    why: str = ""
    """An explanation with advice, if the state is a problem."""


def failure_of(ended: Run) -> str:
    """Return how a run has failed, as the end of a sentence, or "" if it has succeeded."""
    is_lost = ended.exit_code is None and not ended.failure
    return _LOST if is_lost else ended.failure


def count_steady_replicas(running: list[Run], ended: list[Run], now_ms: int) -> int:
    """Return the number of replicas that count toward a worker's minimum."""
    if not _latest_failure(ended):
        return len(running)
    return sum(now_ms - run.since_ms >= STEADY_MS for run in running)


def judge_crash_loop(crash: Run, running: list[Run], now_ms: int) -> Verdict:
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
    return Verdict("degraded" if is_any_replica_up else "down", why)


def judge_worker_below_minimum(steady: int, minimum: int, ended: list[Run]) -> Verdict:
    """Judge a worker that has ``steady`` replicas, but needs ``minimum``."""
    why = f"It has {steady} of the {minimum} that it needs. " if minimum > 1 else ""
    failure = _latest_failure(ended)
    if failure:
        why += f"{_named('A replica', ended[-1])} {failure}. Read its log, and restart it."
    else:
        why += "Start it with 'waypost run --file', or change the declaration."
    return Verdict("degraded" if steady else "down", why)


def judge_normal_worker(running: list[Run], ended: list[Run], now_ms: int) -> Verdict:
    """Judge a worker that has no crash loop and no lasting shortage of replicas."""
    killed = [run for run in ended if _is_recent_kill(run, now_ms)]
    if killed:
        why = f"{_named('A replica', killed[-1])} {KILLED_AT_STOP}."
        advice = "Raise drain, or set the stop_signal that it obeys."
        ends = f"This problem ends at {clock_text(killed[-1].time_ms + _KILL_SHOWN_MS)}."
        return Verdict("degraded", f"{why} {advice} {ends}")
    return Verdict("running" if running else "absent")


def judge_job(running: list[Run], ended: list[Run], now_ms: int) -> Verdict:
    """Judge a job by a run that takes too long, or else by the latest run that has ended."""
    overdue = [run for run in running if _is_overdue(run, now_ms)]
    if overdue:
        why = f"{_named('The run', overdue[0])} is still going, and holds up the next one."
        advice = "Stop it, and give the job a timeout or a longer interval."
        return Verdict("overdue", f"{why} {advice}")

    if not ended:
        return Verdict("never ran")
    failure = _latest_failure(ended)
    if not failure:
        return Verdict("succeeded")
    why = f"{_named('The run', ended[-1])} {failure}. Read its log, and run it again."
    return Verdict("failed", why)


def _latest_failure(ended: list[Run]) -> str:
    """Return how the latest ended run has failed, or "" if it has succeeded or there is none."""
    return failure_of(ended[-1]) if ended else ""


def _is_overdue(running: Run, now_ms: int) -> bool:
    """Return True if a scheduled job's next run is due, while this one has not ended."""
    return running.due_in_ms is not None and now_ms - running.since_ms >= running.due_in_ms


def _is_recent_kill(ended: Run, now_ms: int) -> bool:
    return ended.failure == KILLED_AT_STOP and now_ms - ended.since_ms < _KILL_SHOWN_MS


def _named(noun: str, run: Run) -> str:
    """Return the subject of a sentence about a run, such as "A replica of version 2 on web-1"."""
    version = f" of version {run.version}" if run.version else ""
    return f"{noun}{version} on {run.host}"
