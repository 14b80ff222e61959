"""Gives a deploy the history from before the application had a record. This performs no I/O.

The deploys of format 1 kept their history on the machines, which report it as an ``Inheritance``
(see ``migration``). The first deploy of a later build takes that history over, so the versions keep
their names, and the jobs do not run again.
"""

from collections.abc import Collection

from msgspec.structs import replace

from waypost._apps.deploy.messages import Survey, job_key_of, label_in
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.record import with_success
from waypost._apps.deploy.planning.versioning import earlier_names
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    RecordedProgram,
    RecordedRelease,
)
from waypost.errors import Rejected


def adopted(record: ApplicationRecord, fleet: Fleet, without: Collection[str]) -> ApplicationRecord:
    """Add the machines' inheritance to a record.

    Raises:
        Rejected: A machine is missing that ``without`` does not name, or it is not known whether
            a job has run for this release.
    """
    if not record.completed:
        _require_all_machines(fleet, without)
        record = _with_history(record, fleet)

    folder = fleet.lead_survey.folder
    is_recorded = any(release.folder == folder for release in record.releases)
    if not is_recorded and _was_accepted(fleet):
        # Format 1 stored only the names of earlier folders, and several may have the same one.
        release = RecordedRelease(folder=folder, is_accepted=True)
        record = replace(record, releases=(release, *record.releases))

    for name, spec in fleet.lead_survey.specs.items():
        if spec.runs_once:
            record = _with_inherited_runs(record, fleet, name)
    return record


def _trusted_surveys(fleet: Fleet) -> list[Survey]:
    return [fleet.surveys[name] for name in fleet.trusted]


def _require_all_machines(fleet: Fleet, without: Collection[str]) -> None:
    machines = set[str]()
    for survey in _trusted_surveys(fleet):
        for names in survey.inheritance.machines.values():
            machines.update(names)

    for machine in sorted(machines - fleet.machines.keys()):
        if machine not in without:
            raise Rejected(
                f"An earlier build of Waypost has deployed programs on {machine}, and they do not "
                "stop by themselves. Add the machine to --ssh. If it is lost, or you have stopped "
                f"its programs, add --without {machine}."
            )


def _with_history(record: ApplicationRecord, fleet: Fleet) -> ApplicationRecord:
    """Add what the deploys of format 1 would have recorded, apart from the runs of jobs."""
    inheritances = [survey.inheritance for survey in _trusted_surveys(fleet)]
    fullest = max(inheritances, key=lambda inheritance: len(inheritance.releases))

    # After a deploy that has failed halfway, programs run from several folders.
    running = [folder for folder in fullest.releases if folder in fullest.running]
    unaccepted = [folder for folder in fullest.running if folder not in running]

    programs = dict[str, RecordedProgram]()
    rejections = dict[str, tuple[str, ...]]()
    for inheritance in inheritances:
        rejections |= inheritance.rejections
        for name, machines in inheritance.machines.items():
            spec = fleet.lead_survey.specs.get(name)
            if spec is not None and spec.has_data:
                programs[name] = RecordedProgram(
                    service=spec.service, kind=spec.kind, data=machines
                )

    # A deploy that has failed since then may have begun the record.
    releases = {folder: RecordedRelease(folder=folder) for folder in fullest.releases}
    releases |= {release.folder: release for release in record.releases}
    for folder in fullest.releases:
        releases[folder] = replace(releases[folder], is_accepted=True)

    return replace(
        record,
        current=running[0] if running else "",
        unfinished=tuple(dict.fromkeys((*running[1:], *unaccepted, *record.unfinished))),
        releases=tuple(releases.values()),
        programs=programs | record.programs,
        rejections=rejections | record.rejections,
    )


def _was_accepted(fleet: Fleet) -> bool:
    """Return True if a deploy of format 1 has accepted the versions of this release's folder."""
    accepted = list[bool]()
    for survey in _trusted_surveys(fleet):
        for name, local in survey.local.items():
            if not (local.is_pinned or fleet.lead_survey.specs[name].runs_once):
                names = set(earlier_names(local, fleet.lead_survey.version_key))
                accepted.append(not names.isdisjoint(survey.inheritance.versions.get(name, ())))
    return bool(accepted) and all(accepted)


def _with_inherited_runs(record: ApplicationRecord, fleet: Fleet, job: str) -> ApplicationRecord:
    """Record where a one-time job has succeeded for this release, or raise if that is unknown."""
    lead = fleet.lead_survey
    spec = lead.specs[job]
    key = job_key_of(spec.version or "", lead.folder)
    placed = {
        name: survey.local[job] for name, survey in fleet.surveys.items() if job in survey.local
    }
    labels = {local.label for local in placed.values()}

    names = set[str]()
    for local in placed.values():
        names.update(earlier_names(local, lead.version_key))

    doubtful = list[str]()
    for machine, survey in fleet.surveys.items():
        # A machine without a node is believed only about the run that it must perform now.
        if machine not in placed and machine not in fleet.trusted:
            continue

        has_run = _has_run(survey, job, key, names, labels)
        if has_run:
            record = with_success(record, job, key, [machine])
        elif has_run is None:
            doubtful.append(machine)

    succeeded_on = record.successes.get(job, {}).get(key, ())
    is_on_several = spec.machines == "all" or len(placed) > 1
    for machine in doubtful:
        is_settled = machine in succeeded_on if is_on_several else bool(succeeded_on)
        if not is_settled:
            fix = "give it a new version" if spec.version else "copy the release into a new folder"
            raise Rejected(
                f"{machine}: An earlier build of Waypost may or may not have run {job} for {key}. "
                f"To run the job, {fix}. To skip it, remove it from this release's file."
            )
    return record


def _has_run(
    survey: Survey, job: str, key: str, names: set[str], labels: Collection[str]
) -> bool | None:
    """Return whether a deploy of format 1 has run a job for a key, or None if nothing shows it.

    ``names`` has the versions that such a deploy would have given the job, with these ``labels``.
    """
    inheritance = survey.inheritance
    runs = inheritance.versions.get(job, ())
    if not names.isdisjoint(runs):
        return True

    # The hash differs. That is harmless if only a secret has changed.
    is_for_folder = key == survey.folder
    if key in inheritance.job_keys.get(job, ()):
        local = survey.local.get(job)
        has_new_script = local is not None and local.scripts_changed_ns > inheritance.ended_ns
        return None if is_for_folder and has_new_script else True

    # A run with the same label may have been for another folder with the same name.
    has_label = any(label_in(version) in labels for version in runs)
    if has_label and (survey.is_folder_old or not is_for_folder):
        return None
    return None if job in inheritance.overwritten and survey.is_folder_old else False
