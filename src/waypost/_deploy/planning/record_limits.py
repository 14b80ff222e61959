"""Keeps an application's record small enough for the registry. This module performs no I/O.

The *record* is the registry's account of an application's deploys. Its lists and dictionaries have
their oldest items first, so those are forgotten first. A *release* is a folder, which is *accepted*
once a deploy of it has succeeded. ``record.successes[job][key]`` lists the machines on which a job
has succeeded, where the key is the job's version or else the release folder.
"""

from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from waypost._protocol.native.applications import (
    RECORD_BYTES_MAX,
    ApplicationRecord,
    RecordedProgram,
)

_HISTORY_MAX: Final = 100
"""The number of releases that a record remembers. Teams keep far fewer folders."""
_REJECTIONS_MAX: Final = 10
"""The number of rejections to remember for a service. The registry remembers as many."""
_NAMES_MAX: Final = 50
"""The number of removed programs, of rejected services, and of retired machines of a program."""
_JOBS_MAX: Final = 200
"""The number of one-time jobs that a record remembers, which allows a new name in each release."""

_T = TypeVar("_T")


def bounded(record: ApplicationRecord) -> ApplicationRecord:
    """Forget the oldest facts, halving the length of the histories until the record fits."""
    count = _HISTORY_MAX
    while True:
        shortened = _with_history(record, count)
        if count == 1 or len(msgspec.msgpack.encode(shortened)) <= RECORD_BYTES_MAX:
            return shortened
        count //= 2


def _with_history(record: ApplicationRecord, count: int) -> ApplicationRecord:
    """Return a record whose histories of releases and versions have at most ``count`` items."""
    # Failed attempts must not push out the releases to which a team can go back.
    accepted = [release for release in record.releases if release.is_accepted][-count:]
    failed = [release for release in record.releases if not release.is_accepted][-count:]
    folders = {release.folder for release in (*accepted, *failed)}

    rejections = {name: versions[-_REJECTIONS_MAX:] for name, versions in record.rejections.items()}
    return replace(
        record,
        releases=(*accepted, *failed),
        unfinished=record.unfinished[-count:],
        programs=_shortened_programs(record, count),
        successes=_shortened_successes(record, folders, count),
        rejections=_latest(rejections, _NAMES_MAX),
    )


def _shortened_programs(record: ApplicationRecord, count: int) -> dict[str, RecordedProgram]:
    """Return the deployed programs and the latest removed ones, with ``count`` versions each.

    A program's ``retired`` machines may still have it installed, but must not run it. A removed
    program is remembered only for their sake, and is dropped if it has none.
    """
    deployed = dict[str, RecordedProgram]()
    removed = dict[str, RecordedProgram]()
    for name, program in record.programs.items():
        retired = _latest(program.retired, _NAMES_MAX)
        shortened = replace(program, retired=retired, history=program.history[-count:])

        is_running = bool(program.machines)
        has_stored_files = bool(program.data or program.volumes)
        if is_running or has_stored_files:
            deployed[name] = shortened
        elif retired:
            removed[name] = shortened

    return deployed | _latest(removed, _NAMES_MAX)


def _shortened_successes(
    record: ApplicationRecord, folders: set[str], count: int
) -> dict[str, dict[str, tuple[str, ...]]]:
    """Return each job's successes in some folders, and those of its latest ``count`` versions."""
    successes = dict[str, dict[str, tuple[str, ...]]]()
    for name, machines_by_key in record.successes.items():
        of_folders = {key: machines for key, machines in machines_by_key.items() if key in folders}
        of_versions = {
            key: machines for key, machines in machines_by_key.items() if not _is_folder(key)
        }
        if of_folders or of_versions:
            successes[name] = of_folders | _latest(of_versions, count)

    return _latest(successes, _JOBS_MAX)


def _is_folder(key: str) -> bool:
    """Return True if the key of a success is the absolute path of a folder, and not a version."""
    return key[0] == "/"


def _latest(values: dict[str, _T], count: int) -> dict[str, _T]:
    """Return the last ``count`` items of a dictionary."""
    return dict(list(values.items())[-count:])
