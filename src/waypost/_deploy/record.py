"""Reads an application's record for a deploy, and keeps it small. This module performs no I/O.

The *record* is the registry's account of an application's deploys. Each machine with a node keeps a
*copy* of it. A *release* is a folder, whose *revision* grows when a deploy finds its files changed.

A *one-time job*, such as a migration, runs once for each *key*, which is its version or else the
release folder. ``record.successes[job][key]`` lists the machines on which it has succeeded.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from waypost._deploy.messages import Survey
from waypost._protocol.native.applications import (
    RECORD_BYTES_MAX,
    ApplicationRecord,
    Confirmation,
    RecordedProgram,
    RecordedRelease,
    environment_of,
    supersession_of,
)
from waypost.errors import Invalid, Rejected

_HISTORY_MAX: Final = 100
"""The number of releases that a record remembers. Teams keep far fewer folders."""
_REJECTIONS_MAX: Final = 10
"""The number of rejections to remember for a service. The registry remembers as many."""
_NAMES_MAX: Final = 50
"""The number of lost machines, removed programs or rejected services that a record remembers."""
_JOBS_MAX: Final = 200
"""The number of one-time jobs that a record remembers, which allows a new name in each release."""

_T = TypeVar("_T")


class Attempt(NamedTuple):
    """The release folder of this deploy, and how it relates to the earlier deploys."""

    release: RecordedRelease
    """The folder's entry, with the revision that this deploy releases."""
    is_rollback: bool
    """Whether the folder was accepted before one from which programs run now."""
    is_changed: bool
    """Whether the files differ from those of the folder's previous deploy."""


def repaired(stored: ApplicationRecord, copies: Iterable[ApplicationRecord]) -> ApplicationRecord:
    """Return the latest of a record and its copies, with all their releases and successes."""
    oldest_first = sorted((stored, *copies), key=lambda record: (record.deploy, record.serial))

    # An older copy can have facts that the latest record lacks. That happens if the registry was
    # restored from a backup, and the next deploy did not reach the machine with that copy.
    merged = replace(oldest_first[-1], releases=_releases_of(oldest_first), successes={})
    for record in oldest_first:
        for name, machines_by_key in record.successes.items():
            for key, machines in machines_by_key.items():
                merged = with_success(merged, name, key, machines)
    return merged


def _releases_of(oldest_first: Iterable[ApplicationRecord]) -> tuple[RecordedRelease, ...]:
    """Return the releases of all records, with the accepted ones in the order of acceptance."""
    accepted = dict[str, RecordedRelease]()
    failed = dict[str, RecordedRelease]()

    for record in oldest_first:
        for release in record.releases:
            failed.pop(release.folder, None)
            if release.is_accepted or release.folder in accepted:
                accepted[release.folder] = replace(release, is_accepted=True)
            else:
                failed[release.folder] = release
    return *accepted.values(), *failed.values()


def with_success(
    record: ApplicationRecord, name: str, key: str, machines: Iterable[str]
) -> ApplicationRecord:
    """Add the machines on which a job has succeeded for a release or a version."""
    earlier = record.successes.get(name, {})
    all_machines = tuple(sorted({*earlier.get(key, ()), *machines}))

    # Move the job to the end of the dictionary, because ``bounded`` drops the first entries.
    successes = dict(record.successes)
    successes.pop(name, None)
    successes[name] = earlier | {key: all_machines}
    return replace(record, successes=successes)


def is_superseded(record: ApplicationRecord, machine: str, survey: Survey, name: str) -> bool:
    """Return True if a machine has accepted a program that the record does not let it run."""
    if name not in survey.confirmed:
        return False

    own = Confirmation(
        source=record.source,
        program=name,
        machine=machine,
        version=survey.accepted[name].version,
        deploy=survey.confirmed[name],
    )
    return supersession_of(record, own) is not None


def namespace_change(source: str, old: str, new: str) -> Invalid:
    """Return the error for a file whose namespace differs from that of its deployed programs."""
    environment = environment_of(source)
    option = f" --namespace {environment}" if environment else ""
    return Invalid(
        f"{source} is deployed in the namespace {old or '/'}, but this file would put it into "
        f"{new or '/'}. If this is another application, give it another source. To change the "
        f"namespace, first run 'waypost deploy{option} --remove' with the current folder, which "
        "keeps the data."
    )


def machines_of(record: ApplicationRecord) -> dict[str, list[str]]:
    """Return the programs that should run on each machine, without the one-time jobs."""
    programs = dict[str, list[str]]()
    for name, program in record.programs.items():
        if program.kind == "job" and not program.is_scheduled:
            continue

        for machine in program.machines:
            programs.setdefault(machine, []).append(name)
    return programs


def attempt_of(
    record: ApplicationRecord,
    folder: str,
    surveys: Mapping[str, Survey],
    *,
    anyway: bool,
    is_removal: bool = False,
) -> Attempt:
    """Return a folder's revision, and whether its deploy is a rollback or has changed files.

    Each machine's survey compares the folder's files with those of its previous deploy there.

    Raises:
        Rejected: The folder was accepted with other files, and ``anyway`` is not set.
    """
    comparisons = {name: survey.comparison for name, survey in surveys.items() if survey.comparison}
    release = _release_of(record, folder)
    if release is None:
        # The record may have been lost, but a folder's revision must not go back.
        lead_comparison = next(iter(surveys.values())).comparison
        revision = lead_comparison.revision if lead_comparison else 0
        release = RecordedRelease(folder=folder, revision=revision)

    if is_removal:  # A removal runs none of the folder's files.
        return Attempt(release, is_rollback=False, is_changed=False)

    is_changed = False
    for machine, comparison in comparisons.items():
        if comparison.revision != release.revision:  # The machine has missed a deploy.
            continue

        if release.is_accepted and comparison.changed_file and not anyway:
            raise Rejected(
                f"{machine}: {folder}/{comparison.changed_file} has changed since this folder was "
                "deployed. Put the new code into a new folder. To run the changed folder without "
                "repeating its jobs, add --anyway."
            )

        # An added file counts only in a folder that was never accepted, where it may be the fix.
        is_corrected = comparison.has_added_files and not release.is_accepted
        if is_corrected or comparison.changed_file:
            is_changed = True

    if is_changed:
        release = replace(release, revision=release.revision + 1)
    return Attempt(release, _is_rollback(record, folder), is_changed)


def _release_of(record: ApplicationRecord, folder: str) -> RecordedRelease | None:
    for release in record.releases:
        if release.folder == folder:
            return release
    return None


def _is_rollback(record: ApplicationRecord, folder: str) -> bool:
    """Return True if a folder was accepted before one from which programs run now."""
    accepted = [release.folder for release in record.releases if release.is_accepted]
    if folder not in accepted:
        return False

    # Programs run from the current folder, if any, and from those of unfinished deploys.
    running = [other for other in (record.current, *record.unfinished) if other]
    up_to_folder = accepted[: accepted.index(folder) + 1]
    return any(other not in up_to_folder for other in running)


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
    """Return the deployed programs and the latest removed ones, with ``count`` versions each."""
    deployed = dict[str, RecordedProgram]()
    removed = dict[str, RecordedProgram]()
    for name, program in record.programs.items():
        retired = _latest(program.retired, _NAMES_MAX)
        shortened = replace(program, retired=retired, history=program.history[-count:])
        if program.machines or program.data or program.volumes:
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
