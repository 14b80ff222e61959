"""Gives a deploy the history from before the application had a record. This performs no I/O.

The deploys of format 1 kept their history on the machines, which report it as an ``Inheritance``
(see ``migration``). The first deploy of a later build *adopts* the application: its versions keep
their names, and its jobs do not run again.
"""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from waypost._deploy.fleet import Fleet
from waypost._deploy.messages import Survey, job_key_of, label_in
from waypost._deploy.record import with_success
from waypost._deploy.versioning import earlier_names
from waypost._protocol.native.applications import (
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
    if not record.deploy:
        _require_all_machines(fleet, without)
        record = _first_record(record, fleet)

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


def _first_record(record: ApplicationRecord, fleet: Fleet) -> ApplicationRecord:
    """Return the record that the deploys of format 1 would have written."""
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

    releases = (RecordedRelease(folder=folder, is_accepted=True) for folder in fullest.releases)
    return replace(
        record,
        current=running[0] if running else "",
        unfinished=(*running[1:], *unaccepted),
        releases=tuple(releases),
        programs=programs,
        rejections=rejections,
    )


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

        runs = survey.inheritance.versions.get(job, ())
        if key in survey.inheritance.job_keys.get(job, ()) or not names.isdisjoint(runs):
            record = with_success(record, job, key, [machine])
        elif _has_label(runs, labels) and (spec.version or survey.is_folder_old):
            # The name fits, but the hash does not. A secret may have changed, or that run may have
            # been for another folder with the same name.
            doubtful.append(machine)

    succeeded_on = record.successes.get(job, {}).get(key, ())
    is_on_several = spec.machines == "all" or len(placed) > 1
    for machine in doubtful:
        is_settled = machine in succeeded_on if is_on_several else bool(succeeded_on)
        if not is_settled:
            raise _unknown_run(job, machine, key, has_version=bool(spec.version))
    return record


def _has_label(versions: Iterable[str], labels: Collection[str]) -> bool:
    return any(label_in(version) in labels for version in versions)


def _unknown_run(job: str, machine: str, key: str, *, has_version: bool) -> Rejected:
    fix = "give it a new version" if has_version else "copy the release into a new folder"
    return Rejected(
        f"{machine}: An earlier build of Waypost may or may not have run {job} for {key}. To run "
        f"the job, {fix}. To skip it, remove it from this release's file."
    )
