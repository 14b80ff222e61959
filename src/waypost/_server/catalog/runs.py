"""Record the runs of the declared workers and jobs.

A run is no instance, so no API can resolve it. A running one names the session of its
``waypost run``, and is lost while that session does not exist. The end of a session therefore
needs no work here.

The runs of a program are in the order in which they were recorded. They end with its declaration,
whose author pays for them.
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.commands import Outcome, RecordRun, Refused
from waypost._protocol.native.programs import REPLICAS_MAX
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost.errors import Rejected
from waypost.model import ServiceName

ENDED_MAX: Final = 10
"""The number of ended runs that a program retains, which shows a job on a few machines."""


def record_run(catalog: Catalog, command: RecordRun) -> Outcome:
    name, table = command.service, catalog.declarations
    if not table.program_kind(name):
        message = f"No worker or job {name!r} is declared. Run 'waypost apply' with its file."
        return Refused(Rejected.code, message)
    running, ended = split_runs(catalog, name)
    if any((each.id, each.session) == (command.id, command.session) for each in running):
        return 0
    # Without its session, a lost run keeps its place in the order.
    ended = [replace(each, session="") for each in ended if each.id != command.id]
    running = [each for each in running if each.id != command.id]
    if command.session and len(running) >= REPLICAS_MAX:
        message = f"The registry records only {REPLICAS_MAX} running copies of {name!r}."
        return Refused(Rejected.code, message)
    (running if command.session else ended).append(
        Run(
            command.id,
            command.host,
            command.version,
            command.session,
            None if command.session else command.exit_code,
            "" if command.session else command.failure,
            catalog.now_ms,
            catalog.wall_ms or catalog.now_ms,
        )
    )
    table.runs[name] = (*ended[-ENDED_MAX:], *running)
    catalog.applied.ran.append(name)
    return 0


def split_runs(catalog: Catalog, name: ServiceName) -> tuple[list[Run], list[Run]]:
    """Return the running runs of a program, and those that have ended or are lost, oldest first."""
    running, ended = list[Run](), list[Run]()
    for run in catalog.declarations.runs.get(name, ()):
        (running if run.session and catalog.sessions.find(run.session) else ended).append(run)
    # A lost run counts from its start, so that it cannot hide the success of a quick retry.
    return running, sorted(ended, key=lambda run: run.since_ms)
