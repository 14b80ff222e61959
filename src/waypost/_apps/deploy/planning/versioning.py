"""Chooses the names of the versions that a deploy starts. This module performs no I/O.

A version's name is a label and a hash, as in "r2-67607c". A machine starts a program anew whenever
that name changes. The hash covers the program's definition, but not its code, because each machine
may have built its own. Changed code is noticed in one of two ways:

- Normally, the definition includes the release folder, and the hash includes its revision.
- If the application's file pins a program's ``version``, the program keeps running from its old
  folder when a new release arrives. Instead of the revision, the hash then includes the number of
  times that the files in its old folder have changed (``relocations``).
"""

import hashlib
import hmac
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from waypost._apps.deploy import restarts
from waypost._apps.deploy.messages import LocalSpec, label_in
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.step import Step
from waypost._base.protocol.native.applications import VERSION_DIGITS, ApplicationRecord

_KEY_DIGITS: Final = 16


def with_common_key(fleet: Fleet, record: ApplicationRecord) -> Fleet:
    """Give the lead's survey the key from which the installed versions have their names.

    A machine that has joined after a rotation of the cluster secret reports another key.
    """
    revisions = {release.folder: release.revision for release in record.releases}
    revision = revisions.get(fleet.lead_survey.folder, 0)

    def rank(machine: str) -> tuple[int, int, bool]:
        key = fleet.surveys[machine].version_key
        kept = list[bool]()  # Whether each program that keeps its name has data.
        for survey in fleet.surveys.values():
            for name in survey.accepted.keys() & survey.local.keys():
                installed = restarts.original_of(survey.accepted[name].version)
                relocations = record.programs[name].relocations if name in record.programs else 0
                local = _reordered(survey.local[name])
                if installed == version_name(
                    local, key, [installed], revision=revision, relocations=relocations
                ):
                    kept.append(survey.accepted[name].has_data)

        has_stored_key = fleet.surveys[machine].record_copy is not None
        return sum(kept), len(kept), has_stored_key

    key = fleet.surveys[max(fleet.trusted, key=rank)].version_key
    lead = replace(fleet.lead_survey, version_key=key)
    return fleet._replace(surveys=fleet.surveys | {next(iter(fleet.surveys)): lead})


def version_names(
    specs: Mapping[str, LocalSpec],
    key: str,
    known: Collection[str],
    staying: Collection[str],
    *,
    revision: int,
    relocations: int,
) -> dict[str, str]:
    """Return the name of a program's version on each machine, without a restart number.

    If one machine finds that a definition is only another order of a version in ``staying``, all
    machines with that definition use this name. A new machine has no earlier order to compare.
    """

    def name_of(local: LocalSpec) -> str:
        return version_name(local, key, known, revision=revision, relocations=relocations)

    kept = dict[str, str]()
    for local in specs.values():
        if local.reordered_digest and (name := name_of(_reordered(local))) in staying:
            kept.setdefault(local.digest, name)
    return {machine: kept.get(local.digest) or name_of(local) for machine, local in specs.items()}


def _reordered(local: LocalSpec) -> LocalSpec:
    return replace(local, digest=local.reordered_digest or local.digest)


def version_name(
    local: LocalSpec, key: str, known: Collection[str], *, revision: int, relocations: int
) -> str:
    """Return the name of a program's version on one machine, without a restart number.

    The secret ``key`` keeps the hash from revealing the secrets in the program's definition. If
    format 1 has given the definition one of the ``known`` names, it keeps that.
    """
    counter = relocations if local.is_pinned else revision
    name = _name(local.label, key, f"{local.digest} {counter}")
    if counter or name in known:
        return name
    return next((earlier for earlier in earlier_names(local, key) if earlier in known), name)


def earlier_names(local: LocalSpec, key: str) -> list[str]:
    """Return the names that format 1 may have given to a definition."""
    return [_name(local.label, key, digest) for digest in local.earlier_digests]


def following_key_of(folder: str, versions: Sequence[tuple[str, str]]) -> str:
    """Return what a job that follows services runs once for: a release and their versions."""
    return f"after {hashlib.sha256(repr((folder, versions)).encode()).hexdigest()[:_KEY_DIGITS]}"


def for_key(version: str, job_key: str) -> str:
    """Return a name of a job's version that differs for each key."""
    return _name(label_in(version), job_key, version)


def _name(label: str, key: str, text: str) -> str:
    digest = hmac.digest(key.encode(), text.encode(), "sha256")
    version = f"{label}-{digest.hex()[:VERSION_DIGITS]}"

    # The user chooses the label, which may happen to end like a restart number (".restart1").
    return restarts.original_of(version)


def with_restart_numbers(step: Step, record: ApplicationRecord, *, is_restarted: bool) -> Step:
    """Add the restart number to each of a step's versions, as in "r2.restart1-67607c".

    A version that was restarted before keeps its latest number. If ``--restart`` names the program
    (``is_restarted``), an installed version gets the next number.
    """
    known = known_versions(step, record)
    rejected = record.rejections.get(step.name, ())
    installed = {restarts.original_of(accepted.version) for accepted in step.old.values()}

    versions = dict[str, str]()
    for machine, version in step.versions.items():
        if is_restarted and version in installed:
            versions[machine] = restarts.next_restart(version, (*known, *rejected))
        else:
            versions[machine] = restarts.latest_restart(version, known)
    return step._replace(versions=versions)


def known_versions(step: Step, record: ApplicationRecord) -> set[str]:
    """Return the versions of a step's program that any machine has accepted, now or earlier."""
    versions = {accepted.version for accepted in step.old.values()}
    versions.update(step.inherited)
    if recorded := record.programs.get(step.name):
        versions.update(recorded.history)
    return versions
