"""Record the runs of the declared workers and jobs.

A run is not an instance, so no API can resolve it. It is in one of three states:

- Running: it names the session of its ``waypost run`` command, and that session exists.
- Lost: it names a session that does not exist. The state is derived when the run is read, so the
  end of a session needs no work here.
- Ended: it names no session.

A program's runs are removed with its declaration, and count toward the quota of its author.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.commands import Outcome, RecordRun, Refused
from waypost._base.protocol.native.programs import REPLICAS_MAX, has_crashed
from waypost._server.catalog.configuration.due_runs import note_run
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost.errors import Rejected
from waypost.model import ServiceName

# The number of ended runs that are kept per program. It covers a job on a few machines.
ENDED_MAX: Final = 10

# The time without a crash after which a worker's count of consecutive crashes starts again.
# Kubernetes resets its restart backoff after the same time.
CRASH_GAP_MS: Final = 10 * 60_000


def record_run(catalog: Catalog, command: RecordRun) -> Outcome:
    """Store the start or the end of a run, in place of a stored run with the same id."""
    name = command.service
    table = catalog.declarations
    if not table.program_kind(name):
        message = f"No worker or job {name!r} is declared. Run 'waypost apply' with its file."
        return Refused(Rejected.code, message)

    is_start = bool(command.session)
    running, ended = split_runs(catalog, name)
    if any((other.id, other.session) == (command.id, command.session) for other in running):
        return 0  # This start has already been recorded.

    # Drop the earlier state of this run. Clearing the sessions turns lost runs into ended ones.
    ended = [replace(other, session="") for other in ended if other.id != command.id]
    running = [other for other in running if other.id != command.id]
    if is_start and len(running) >= REPLICAS_MAX:
        message = f"The registry records only {REPLICAS_MAX} running copies of {name!r}."
        return Refused(Rejected.code, message)

    run = Run(
        id=command.id,
        host=command.host,
        version=command.version,
        session=command.session,
        exit_code=None if is_start else command.exit_code,
        failure="" if is_start else command.failure,
        since_ms=catalog.now_ms,
        time_ms=catalog.wall_ms or catalog.now_ms,
        due_in_ms=command.due_in_ms,
    )
    if name in table.workers:
        run = _with_crashes(run, table.runs.get(name, ()), table.workers[name].singleton)
    else:
        note_run(catalog, command)

    if is_start:
        running.append(run)
    else:
        ended.append(run)
    table.runs[name] = (*ended[-ENDED_MAX:], *running)
    catalog.applied.ran.append(name)
    return 0


def _with_crashes(run: Run, stored: Sequence[Run], is_singleton: bool) -> Run:
    """Return a worker's run with its count of consecutive crashes, given the stored runs.

    For example, two replicas start after a crash with the count 1, and both starts get that count.
    If both crash soon, each end gets the count 2.
    """
    same_run = next((other for other in stored if other.id == run.id), None)
    if same_run is not None and same_run.failure:  # The write was repeated.
        return replace(run, crashes=same_run.crashes, first_crash_ms=same_run.first_crash_ms)

    if is_singleton:
        # Its program moves with each crash, to a run that may have been a standby for days.
        crashes = [other for other in stored if other.crashes and other.version == run.version]
        previous = crashes[-1] if crashes and has_crashed(run.failure) else None
    else:
        # A starting run inherits the count from the latest crash. An ending run continues from its
        # own start instead, so that replicas that crash together count as one crash.
        previous = same_run or _latest_crash(run, stored)
    if previous is not None and run.since_ms - previous.since_ms < CRASH_GAP_MS:
        run = replace(run, crashes=previous.crashes, first_crash_ms=previous.first_crash_ms)

    if not has_crashed(run.failure):
        return run
    first_crash_ms = run.first_crash_ms if run.crashes else run.since_ms
    return replace(run, crashes=run.crashes + 1, first_crash_ms=first_crash_ms)


def _latest_crash(run: Run, stored: Sequence[Run]) -> Run | None:
    """Return the latest crash of a run's version on its host."""
    for other in reversed(stored):
        if other.failure and (other.host, other.version) == (run.host, run.version):
            return other
    return None


def split_runs(catalog: Catalog, name: ServiceName) -> tuple[list[Run], list[Run]]:
    """Return the running runs of a program, and those that have ended or are lost, oldest first."""
    running = list[Run]()
    ended = list[Run]()
    for run in catalog.declarations.runs.get(name, ()):
        if run.session and catalog.sessions.find(run.session):
            running.append(run)
        else:
            ended.append(run)

    # A lost run is sorted by its start time, so a quick retry that has succeeded comes after it.
    return running, sorted(ended, key=lambda run: run.since_ms)
