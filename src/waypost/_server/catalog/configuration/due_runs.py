"""Store when the next run of each deployed job is due on each of its machines.

The registry cannot read a schedule. A deploy tells it the time of a version's first run, and each
run tells it the time of the next. Both give a duration, so the machines' clocks do not matter.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from waypost._base.protocol.native.applications import ApplicationRecord, Placement, short_name
from waypost._base.protocol.native.commands import MarkMissed, Outcome, RecordRun
from waypost._base.protocol.versions import V4
from waypost._server.catalog.state import Catalog, Due, Dues, StoredApplication


def dues_after_write(record: ApplicationRecord, old: StoredApplication | None, now_ms: int) -> Dues:
    """Return the due times of a record that replaces ``old``. A missed run stays missed."""
    old_dues = old.dues if old else {}
    old_timers = dict(_timers(old.record)) if old else {}

    dues: Dues = {}
    for (name, machine), placement in _timers(record):
        due = old_dues.get(name, {}).get(machine, Due())
        if _has_new_time(placement, old_timers.get((name, machine))):
            due = replace(due, at_ms=_time_after(now_ms, placement.due_in_ms))
        if due != Due():
            dues.setdefault(name, {})[machine] = due
    return dues


def _timers(record: ApplicationRecord) -> Iterator[tuple[tuple[str, str], Placement]]:
    """Yield the placements of the scheduled jobs that are not paused, by program and machine."""
    for name, program in record.programs.items():
        for machine, placement in program.machines.items():
            if program.is_scheduled and placement.replicas:
                yield (name, machine), placement


def _has_new_time(placement: Placement, old: Placement | None) -> bool:
    """Return False if a placement only repeats a duration that counts from an earlier write."""
    if old is None or old.version != placement.version:
        return True
    return old.due_in_ms is None and placement.due_in_ms is not None


def _time_after(now_ms: int, duration_ms: int | None) -> int | None:
    if duration_ms is None:
        return None
    # A client's duration may be so long that the sum would not fit into a snapshot.
    return now_ms + min(max(0, duration_ms), 10**14)


def note_run(catalog: Catalog, run: RecordRun) -> None:
    """Expect the next run of a job whose run has started or ended. A singleton's counts for all."""
    table = catalog.declarations
    source = table.sources.get(("jobs", run.service))
    stored = catalog.applications.get(source.name) if source else None
    if stored is None or catalog.version < V4:
        return

    dues = dict(stored.dues)
    for name, program in stored.record.programs.items():
        if program.service != run.service or not program.is_scheduled:
            continue

        dues[name] = dict(dues.get(name, {}))
        own_machine = program.current_name(short_name(run.host))
        for machine, placement in program.machines.items():
            is_served = machine == own_machine or table.jobs[run.service].singleton
            if is_served and placement.replicas:
                due = dues[name].get(machine, Due())
                dues[name][machine] = Due(_next_time(due, placement, run, catalog.now_ms))
    catalog.applications[stored.record.source] = replace(stored, dues=dues)


def _next_time(due: Due, placement: Placement, run: RecordRun, now_ms: int) -> int | None:
    if run.version == placement.version:
        # Waypost 1.2.0 sends no duration with the end of a run, so nothing is then expected.
        return _time_after(now_ms, run.due_in_ms)

    # Another version may have another schedule, but its run may have taken the place of this one's.
    if due.at_ms is not None and due.at_ms <= now_ms:
        return _time_after(now_ms, placement.gap_ms or None)
    return due.at_ms


def mark_missed(catalog: Catalog, command: MarkMissed) -> Outcome:
    stored = catalog.applications.get(command.source)
    if stored is None:
        return 0

    by_machine = stored.dues.get(command.program, {})
    if by_machine.get(command.machine) != Due(command.due_ms):
        return 0  # A run, a deploy or another node has come first.

    by_machine = by_machine | {command.machine: Due(command.due_ms, is_missed=True)}
    dues = stored.dues | {command.program: by_machine}
    catalog.applications[command.source] = replace(stored, dues=dues)
    catalog.applied.ran.append(stored.record.programs[command.program].service)
    return 1


def forget_due_times(catalog: Catalog) -> None:
    """Count every run as due now, because a restored catalog lacks the latest runs and deploys."""
    for source, stored in list(catalog.applications.items()):
        dues: Dues = {}
        for (name, machine), placement in _timers(stored.record):
            if placement.gap_ms:
                dues.setdefault(name, {})[machine] = Due(catalog.now_ms)
        catalog.applications[source] = replace(stored, dues=dues)
