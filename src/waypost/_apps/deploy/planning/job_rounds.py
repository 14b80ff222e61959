"""Makes a rollback or a removal forget the runs of jobs without a ``version``. This has no I/O.

A user may restore or delete a database after either, so its migration must run again. Deleting the
success would not last, because the machines and their copies of the record report it again.
Each of these deploys therefore begins a *round*, which has its number. So does the ``--restart`` of
such a job, which follows a restore. The key of a success is the release folder and the round, as in
"/srv/r2 1700", or only the folder in round 0.
"""

from collections.abc import Collection, Iterable
from typing import Final, Literal

from msgspec.structs import replace

from waypost._base.protocol.native.applications import ApplicationRecord

# The entry of `successes` with the numbers of rounds, which every cluster version can store.
ROUNDS: Final = "/rounds"

type Cause = Literal["rollback", "removal"]


def with_round(record: ApplicationRecord, cause: Cause, number: int) -> ApplicationRecord:
    """Begin a round."""
    rounds = record.successes.get(ROUNDS, {}) | {cause: (str(number),)}
    return replace(record, successes=record.successes | {ROUNDS: rounds})


def is_forward(record: ApplicationRecord, folder: str) -> bool:
    """Return True unless a deploy repeats the current release, or a newer one has run a job."""
    removal = _latest_round(record, "removal")
    is_current = folder == record.current and removal < record.completed
    is_repetition = is_current and set(record.unfinished) <= {folder}
    return not (is_repetition or is_overtaken(record, folder))


def is_overtaken(record: ApplicationRecord, folder: str) -> bool:
    """Return True if a release newer than an accepted one has run a job since the last removal."""
    accepted = record.accepted_folders
    if folder not in accepted:
        return False

    removal = _latest_round(record, "removal")
    for keys in record.successes.values():
        # A failed release has no place among the accepted ones, but its run has one.
        folders = [folder_in(key) for key in keys if round_in(key) >= removal]
        for position, other in enumerate(folders):
            if other in accepted:
                is_newer = accepted.index(other) > accepted.index(folder)
            else:
                is_newer = bool(other) and folder in folders[:position]
            if is_newer:
                return True
    return False


def key_of(record: ApplicationRecord, job: str, folder: str, *, is_forward: bool) -> str:
    """Return what a job runs once for. Only a forward deploy ignores the earlier rounds."""
    number = max(_latest_round(record, "rollback"), _latest_round(record, "removal"))
    latest = latest_keys(record.successes.get(job, {}), [folder]).get(folder)
    if latest and (round_in(latest) >= number or not is_forward):
        return latest
    return f"{folder} {number}" if number else folder


def latest_keys(keys: Iterable[str], folders: Collection[str]) -> dict[str, str]:
    """Return the key of the latest round for some folders, in the order of their first runs."""
    latest = dict[str, str]()
    for key in keys:
        if (folder := folder_in(key)) in folders:
            latest[folder] = max(latest.get(folder, key), key, key=round_in)
    return latest


def folder_in(key: str) -> str:
    """Return the release folder of a key, or "" if it is for something else, such as a version."""
    return key.partition(" ")[0] if key.startswith("/") else ""


def round_in(key: str) -> int:
    """Return the round of a key, or 0 if it has none."""
    _, _, number = key.partition(" ")
    return int(number) if folder_in(key) and number.isdecimal() else 0


def _latest_round(record: ApplicationRecord, cause: Cause) -> int:
    # A merge of two records has the numbers of both.
    return max(map(int, record.successes.get(ROUNDS, {}).get(cause, ())), default=0)
