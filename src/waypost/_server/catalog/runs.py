"""Record the runs of the declared workers and jobs.

A run is no instance, so no API can resolve it. A running one names the session of its
``waypost run``, and is lost while that session does not exist. The end of a session therefore
needs no work here.

The runs of a program are in the order in which they were recorded. They end with its declaration,
whose author pays for them.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.commands import Outcome, RecordRun, Refused
from waypost._protocol.native.programs import KILLED_AT_STOP, REPLICAS_MAX
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost.errors import Rejected
from waypost.model import ServiceName

ENDED_MAX: Final = 10
"""The number of ended runs that a program retains, which shows a job on a few machines."""
CRASH_GAP_MS: Final = 10 * 60_000
"""The time without a crash that ends a row of crashes. Kubernetes resets its backoff as late."""


def record_run(catalog: Catalog, command: RecordRun) -> Outcome:
    name = command.service
    table = catalog.declarations
    if not table.program_kind(name):
        message = f"No worker or job {name!r} is declared. Run 'waypost apply' with its file."
        return Refused(Rejected.code, message)

    running, ended = split_runs(catalog, name)
    if any((other.id, other.session) == (command.id, command.session) for other in running):
        return 0

    # Without its session, a lost run keeps its place in the order.
    ended = [replace(other, session="") for other in ended if other.id != command.id]
    running = [other for other in running if other.id != command.id]
    if command.session and len(running) >= REPLICAS_MAX:
        message = f"The registry records only {REPLICAS_MAX} running copies of {name!r}."
        return Refused(Rejected.code, message)

    run = Run(
        command.id,
        command.host,
        command.version,
        command.session,
        None if command.session else command.exit_code,
        "" if command.session else command.failure,
        catalog.now_ms,
        catalog.wall_ms or catalog.now_ms,
        command.due_in_ms,
    )
    if name in table.workers:
        run = _with_crashes(run, table.runs.get(name, ()))

    if command.session:
        running.append(run)
    else:
        ended.append(run)
    table.runs[name] = (*ended[-ENDED_MAX:], *running)
    catalog.applied.ran.append(name)
    return 0


def _with_crashes(run: Run, records: Sequence[Run]) -> Run:
    """Return a new record of a worker's run, with the row of crashes that it continues."""
    own = next((record for record in records if record.id == run.id), None)
    if own is not None and own.failure:  # The write was repeated.
        return replace(run, crashes=own.crashes, first_crash_ms=own.first_crash_ms)

    # Only the crashes before a run's start count, so replicas that crash together count once.
    previous = own or _latest_crash(run, records)
    if previous is not None and run.since_ms - previous.since_ms < CRASH_GAP_MS:
        run = replace(run, crashes=previous.crashes, first_crash_ms=previous.first_crash_ms)

    if run.failure in ("", KILLED_AT_STOP):
        return run
    first_crash_ms = run.first_crash_ms if run.crashes else run.since_ms
    return replace(run, crashes=run.crashes + 1, first_crash_ms=first_crash_ms)


def _latest_crash(run: Run, records: Sequence[Run]) -> Run | None:
    """Return the latest crash of a run's version on its host."""
    for record in reversed(records):
        if record.failure and (record.host, record.version) == (run.host, run.version):
            return record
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

    # A lost run counts from its start, so that it cannot hide the success of a quick retry.
    return running, sorted(ended, key=lambda run: run.since_ms)
