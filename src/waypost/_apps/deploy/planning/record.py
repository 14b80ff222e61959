"""Reads, repairs and shortens an application's record. This module performs no I/O.

Each machine with a node keeps a copy of the record, which repairs one that is lost or out of date.

The record must stay small enough for the registry. Its lists and dictionaries have their oldest
items first, so ``bounded`` forgets those first.
"""

import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._apps.deploy.manifests import Comparison, edited_release
from waypost._apps.deploy.messages import Survey
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.job_rounds import ROUNDS, folder_in, latest_keys
from waypost._apps.deploy.planning.options import DeployOptions
from waypost._apps.deploy.units import is_shipped
from waypost._base.protocol.native.applications import (
    FAILED_RELEASES,
    RECORD_BYTES_MAX,
    ApplicationRecord,
    RecordedProgram,
    RecordedRelease,
    supersession_of,
)
from waypost.errors import Rejected

# The number of releases that a record remembers. Teams keep far fewer folders.
_HISTORY_MAX: Final = 100

# The number of rejections to remember for a service. The registry remembers as many.
_REJECTIONS_MAX: Final = 10

# The maximum number of removed programs, of rejected services, and of retired machines of a
# program.
_NAMES_MAX: Final = 50

# The number of one-time jobs that a record remembers, which allows a new name in each release.
_JOBS_MAX: Final = 200

# The entry of `rejections` with the programs that no failed release can have broken.
_CLEARED: Final = "/cleared"

# The length of a record's id, which is enough that two clusters never have the same id.
_ID_BYTES: Final = 8


class Attempt(NamedTuple):
    """The release folder of this deploy, and how it relates to the earlier deploys."""

    release: RecordedRelease  # The folder's entry, with the revision that this deploy releases.

    # Whether the folder is an accepted release that is older than one that is running now. Its
    # deploy switches the callers first and has no canary, whatever the intent of the command.
    is_earlier: bool

    is_changed: bool  # Whether the files differ from those of the folder's previous deploy.


def newest_record(fleet: Fleet, stored: ApplicationRecord) -> ApplicationRecord:
    """Return the application's record, from that of the registry and the machines' copies.

    The machines know best which record is theirs, because the registry may have been restored from
    another cluster's backup.
    """
    trusted = [fleet.surveys[name] for name in fleet.trusted]
    copies = [survey.record_copy for survey in trusted if survey.record_copy]
    copies.sort(key=_age_of, reverse=True)

    own_ids = [copy.id for copy in copies if copy.id] + _confirmed_ids(trusted)
    if stored.id and (stored.id in own_ids or not own_ids):
        record_id = stored.id
    else:
        new_id = secrets.token_hex(_ID_BYTES)
        record_id = next(iter(own_ids or _confirmed_ids(fleet.surveys.values())), new_id)

    own = [record for record in (stored, *copies) if record.id in ("", record_id)]
    return replace(repaired(ApplicationRecord(source=stored.source), own), id=record_id)


def _confirmed_ids(surveys: Iterable[Survey]) -> list[str]:
    ids = list[str]()
    for survey in surveys:
        ids += [own.record_id for own in survey.confirmations.values() if own.record_id]
    return ids


def restored_records(
    copies: Sequence[ApplicationRecord], backup: Mapping[str, ApplicationRecord]
) -> list[ApplicationRecord]:
    """Return the records of a backup that one machine's copies complete, latest first."""
    records = list[ApplicationRecord]()
    for copy in sorted(copies, key=_age_of, reverse=True):
        saved = backup.get(copy.source) or ApplicationRecord(source=copy.source)
        if saved.id and copy.id and saved.id != copy.id:
            continue

        merged = bounded(replace(repaired(saved, [copy]), id=saved.id or copy.id))
        if merged != saved:
            records.append(merged)
    return records


def _age_of(record: ApplicationRecord) -> tuple[int, int]:
    """Return a key by which a later state of a record sorts after an earlier one."""
    return record.deploy, record.serial


def repaired(stored: ApplicationRecord, copies: Iterable[ApplicationRecord]) -> ApplicationRecord:
    """Return the latest of a record and its copies, with all their releases and successes."""
    oldest_first = sorted((stored, *copies), key=_age_of)

    # An older copy can have facts that the latest record lacks. That happens if the registry was
    # restored from a backup, and the next deploy did not reach the machine with that copy.
    merged = replace(oldest_first[-1], releases=_releases_of(oldest_first), successes={})
    for record in oldest_first:
        for name, machines_by_key in record.successes.items():
            for key, machines in machines_by_key.items():
                merged = with_success(merged, name, key, machines)
    return merged


def _releases_of(oldest_first: Iterable[ApplicationRecord]) -> tuple[RecordedRelease, ...]:
    """Return the releases of all records, with the accepted ones first.

    The accepted releases are in the order of their first acceptance, and the failed ones in the
    order of their latest attempt. A release counts as accepted if any record says so.
    """
    accepted = dict[str, RecordedRelease]()
    failed = dict[str, RecordedRelease]()

    for record in oldest_first:
        for release in record.releases:
            # A failed release loses its old position. An accepted one keeps it, because assigning
            # to an existing key does not change the order of a dictionary.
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

    # Move the job to the end of the dictionary, because a full record drops the first entries.
    successes = dict(record.successes)
    successes.pop(name, None)
    successes[name] = earlier | {key: all_machines}
    return replace(record, successes=successes)


def with_failed(record: ApplicationRecord, folders: Collection[str]) -> ApplicationRecord:
    """Set the accepted releases that a plain rollback skips."""
    return _with_entry(record, FAILED_RELEASES, folders)


def cleared(record: ApplicationRecord) -> set[str]:
    """Return the programs that failed before a failed release came, or worked in its check."""
    return set(record.rejections.get(_CLEARED, ()))


def with_cleared(record: ApplicationRecord, names: Collection[str]) -> ApplicationRecord:
    return _with_entry(record, _CLEARED, names)


def runs_failed_release(record: ApplicationRecord) -> bool:
    """Return True if any program may run from a release whose deploy has not succeeded."""
    is_half_deployed = not set(record.unfinished) <= {record.current}
    return is_half_deployed or record.current in record.failed_folders


def _with_entry(record: ApplicationRecord, key: str, names: Collection[str]) -> ApplicationRecord:
    rejections = dict(record.rejections)
    rejections.pop(key, None)
    if names:
        rejections[key] = tuple(sorted(names))
    return replace(record, rejections=rejections)


def is_retry(record: ApplicationRecord, folder: str) -> bool:
    """Return True if a release has replaced programs before, in a deploy that did not succeed."""
    is_half_deployed = folder in record.unfinished and folder not in record.accepted_folders
    return is_half_deployed or folder in record.failed_folders


def is_superseded(record: ApplicationRecord, machine: str, survey: Survey, name: str) -> bool:
    """Return True if a machine has a program installed that a later deploy replaced or moved."""
    if name not in survey.confirmations:
        return False

    own = replace(survey.confirmations[name], program=name, machine=machine)  # After a rename too.
    return supersession_of(record, own) is not None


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
    record: ApplicationRecord, folder: str, surveys: Mapping[str, Survey], options: DeployOptions
) -> Attempt:
    """Return a folder's revision, and whether it is an earlier release or has changed files.

    Raise ``Rejected`` if the folder was accepted with other files, unless ``--anyway`` allows that.
    """
    release = _release_of(record, folder) or _unrecorded_release(folder, surveys)
    if options.intent == "removal":  # A removal runs none of the folder's files.
        return Attempt(release, is_earlier=False, is_changed=False)

    comparisons = _comparisons_with(release.revision, surveys)
    if release.is_accepted and not options.anyway:
        _refuse_changed_files(folder, comparisons)

    is_changed = any(_is_change(comparison, release) for comparison in comparisons.values())
    revision = release.revision + 1 if is_changed else release.revision
    return Attempt(replace(release, revision=revision), _is_earlier(record, folder), is_changed)


def _release_of(record: ApplicationRecord, folder: str) -> RecordedRelease | None:
    for release in record.releases:
        if release.folder == folder:
            return release
    return None


def _unrecorded_release(folder: str, surveys: Mapping[str, Survey]) -> RecordedRelease:
    """Return the entry for a folder that the record does not have.

    The record may have been lost, but a folder's revision must not go back. The revision is
    therefore taken from the lead, which has a node and is always trusted.
    """
    first_survey = next(iter(surveys.values()))
    revision = first_survey.comparison.revision if first_survey.comparison else 0
    return RecordedRelease(folder=folder, revision=revision)


def _comparisons_with(revision: int, surveys: Mapping[str, Survey]) -> dict[str, Comparison]:
    """Return the comparisons by machine, except where a machine has missed the given revision."""
    comparisons = dict[str, Comparison]()
    for machine, survey in surveys.items():
        if survey.comparison and survey.comparison.revision == revision:
            comparisons[machine] = survey.comparison
    return comparisons


def _refuse_changed_files(folder: str, comparisons: Mapping[str, Comparison]) -> None:
    for machine, comparison in comparisons.items():
        if comparison.changed_file and is_shipped(folder):
            raise Rejected(f"{machine}: {edited_release(folder, comparison.changed_file)}")
        if comparison.changed_file:
            raise Rejected(
                f"{machine}: {folder}/{comparison.changed_file} has changed since this folder was "
                "deployed. Put the new code into a new folder. To run the changed folder without "
                "repeating its jobs, add --anyway."
            )


def _is_change(comparison: Comparison, release: RecordedRelease) -> bool:
    """Return True if a machine's comparison gives a release a new revision."""
    # An added file counts only in a folder that was never accepted, where it may be the fix.
    is_corrected = comparison.has_added_files and not release.is_accepted
    return is_corrected or bool(comparison.changed_file)


def _is_earlier(record: ApplicationRecord, folder: str) -> bool:
    """Return True if a folder is an accepted release that is older than one that is running now."""
    accepted = record.accepted_folders
    if folder not in accepted:
        return False

    # Programs run from the current folder, if any, and from those of unfinished deploys.
    running = [other for other in (record.current, *record.unfinished) if other]
    for other in running:
        is_newer = other not in accepted or accepted.index(other) > accepted.index(folder)
        if is_newer:
            return True
    return False


# Keeping the record small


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
    shortened = replace(
        record,
        releases=(*accepted, *failed),
        unfinished=record.unfinished[-count:],
        programs=_shortened_programs(record, count),
        successes=_shortened_successes(record, folders, count),
        rejections=_latest(rejections, _NAMES_MAX),
    )
    shortened = with_cleared(shortened, cleared(record))
    return with_failed(shortened, {record.current, *folders}.intersection(record.failed_folders))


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
        of_folders = {
            key: machines_by_key[key] for key in latest_keys(machines_by_key, folders).values()
        }
        of_versions = {
            key: machines for key, machines in machines_by_key.items() if not folder_in(key)
        }
        if of_folders or of_versions:
            successes[name] = of_folders | _latest(of_versions, count)

    rounds = {ROUNDS: record.successes[ROUNDS]} if ROUNDS in record.successes else {}
    return _latest(successes, _JOBS_MAX) | rounds


def _latest[T](values: dict[str, T], count: int) -> dict[str, T]:
    return dict(list(values.items())[-count:])
