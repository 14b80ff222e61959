"""Refuses a deploy, a restart or a removal that the user cannot have meant.

Most checks compare the user's folder with the application's record. Only ``check_absent_machines``
performs I/O. A lost machine is expected to be absent. If its programs still run, the user has
probably forgotten it, and must confirm with ``--without`` that they should stop.
"""

import posixpath
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from waypost._apps.deploy.messages import label_in
from waypost._apps.deploy.planning.context import Clock
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.plan import Plan, listed
from waypost._apps.deploy.planning.record import machines_of
from waypost._apps.deploy.planning.reporting import Reporter
from waypost._apps.deploy.units import is_shipped
from waypost._base.protocol.native.applications import (
    APPLICATIONS_MAX,
    ApplicationRecord,
    ApplicationState,
)
from waypost._base.protocol.versions import V2
from waypost.errors import Invalid, Rejected, did_you_mean

# How long a lost machine's programs may take to turn suspect, which is three default leases.
_SILENCE_S: Final = 30.0
_POLL_S: Final = 1.0  # The pause between two polls while waiting for programs to turn suspect.


def check_absent_machines(
    fleet: Fleet,
    record: ApplicationRecord,
    without: Collection[str],
    reporter: Reporter,
    clock: Clock,
) -> set[str]:
    """Return the machines that are left out on purpose and still run programs.

    Raises:
        Rejected: The programs of an absent machine that ``without`` does not name still run after
            ``_SILENCE_S``, or ``without`` names a machine of this deploy.
    """
    if named := fleet.machines.keys() & without:
        raise Rejected(f"{listed(named)} is in this deploy. Remove it from --ssh or --without.")

    alive = _alive_elsewhere(fleet, record)
    programs_by_machine = machines_of(record)
    is_last_deploy_incomplete = record.completed < record.deploy
    if is_last_deploy_incomplete:
        # That deploy may have lost a machine just before it could record the machine's programs.
        # The record then lacks the machine, so also count those whose programs are alive.
        programs_by_machine = alive | programs_by_machine
    absent = programs_by_machine.keys() - fleet.machines.keys()
    unexpected = absent.difference(without)  # The user has not left these out on purpose.

    deadline_s = clock.now() + _SILENCE_S
    if still_running := unexpected.intersection(alive):
        reporter.progress(
            f"{listed(still_running)} is not in this deploy. Waiting up to {_SILENCE_S:g} s to "
            "see whether its programs still run."
        )

    while still_running := unexpected.intersection(alive):
        if clock.now() > deadline_s:
            machine = min(still_running)
            programs = listed(programs_by_machine[machine])
            raise Rejected(
                f"{machine} still runs {programs}, but is not in this deploy. "
                f"Add it to --ssh. To stop its programs instead, add --without {machine}."
            )
        clock.sleep(_POLL_S)
        alive = _alive_elsewhere(fleet, record)

    for machine in sorted(absent):
        programs = listed(programs_by_machine[machine])
        reporter.warning(
            f"{machine} is left out, so it will no longer run {programs}. To bring it back later, "
            "deploy with it."
        )
    return set(alive)


def _alive_elsewhere(fleet: Fleet, record: ApplicationRecord) -> dict[str, list[str]]:
    """Return the programs that the registry sees running on each machine outside the deploy."""
    elsewhere = dict[str, list[str]]()
    for machine, names in fleet.lead.read_record().alive.items():
        for name in names:
            # The registry may not know yet that a machine was renamed.
            program = record.programs.get(name)
            current_name = program.current_name(machine) if program else machine
            if current_name not in fleet.machines:
                elsewhere.setdefault(current_name, []).append(name)
    return elsewhere


def check_cluster_version(state: ApplicationState) -> None:
    """Raise ``Rejected`` if the registry cannot store all that a deploy records."""
    if state.cluster_version < V2:
        raise Rejected(
            f"A deploy needs cluster version {V2}, but the cluster has version "
            f"{state.cluster_version}. Upgrade all nodes, and run 'waypost cluster upgrade'."
        )


def check_room(state: ApplicationState) -> None:
    """Raise ``Rejected`` if the registry cannot store the record of a new application."""
    if state.is_full:
        raise Rejected(
            f"The registry has the records of {APPLICATIONS_MAX} applications. End one with "
            "'waypost deploy --remove'."
        )


def check_location(record: ApplicationRecord, folder: str) -> None:
    """Raise ``Rejected`` if a folder is not among the application's releases.

    Its file was then probably copied for another application, whose ``source`` nobody changed.
    """
    accepted = record.accepted_folders
    current = record.current or next(reversed(record.unfinished), "")
    if not current or folder in (*accepted, *record.unfinished):
        return

    if is_shipped(current):
        raise Rejected(
            f"{record.source} is deployed with --from, and {folder} would replace it. If the "
            "folder is another application, change its source. Otherwise, use --from, or add "
            "--same-application."
        )

    accepted = [known for known in accepted if not is_shipped(known)]
    # After a rollback to the first release, the next one is its nearest neighbor.
    position = accepted.index(current) if current in accepted else len(accepted)
    neighbors = accepted[:position][-1:] or accepted[position + 1 :][:1]
    home = posixpath.commonpath([posixpath.dirname(known) for known in (current, *neighbors)])

    if not PurePosixPath(folder).is_relative_to(home):
        raise Rejected(
            f"{folder} would replace {current} as the application {record.source}, but is not in "
            f"{home}. If it is another application, change its source. Otherwise, add "
            "--same-application."
        )


def check_origin(record: ApplicationRecord, origin: str) -> None:
    """Raise ``Rejected`` if a project is not the one from which the application was deployed."""
    # An origin is "REPOSITORY/FOLDER". The record of 1.1.0 has only the repository.
    repository, has_folder, folder = record.origin.partition("/")
    own_repository, _, own_folder = origin.partition("/")

    if repository and own_repository.lower() != repository.lower():
        deployed = f"the repository {repository}"
        own = f"has the Git origin {own_repository}" if own_repository else "has no Git origin"
    elif has_folder and own_folder.lower() != folder.lower():
        deployed = f"the folder {folder or '.'} of its repository"
        own = f"is in the folder {own_folder or '.'}" if origin else "is not tracked by Git"
    else:
        return
    raise Rejected(
        f"The application {record.source} was deployed from {deployed}, but this project {own}. "
        "If it is another application, change its source. Otherwise, add --same-application."
    )


def check_new_release(fleet: Fleet) -> None:
    """Raise ``Invalid`` for a mistake that a release that has already run may keep."""
    for survey in fleet.surveys.values():
        if survey.new_release_errors:
            raise Invalid(survey.new_release_errors[0])


def check_firewalls(fleet: Fleet) -> None:
    """Raise ``Rejected`` if any program of a machine could call an enforced service."""
    for machine, survey in fleet.surveys.items():
        exposed = {service for local in survey.local.values() for service in local.exposed}
        if exposed and (enforced := fleet.lead.enforced_services(sorted(exposed))):
            raise Rejected(
                f"nftables does not work on {machine}, so every program there could bypass mutual "
                f"TLS for {listed(enforced)}. Install the package nftables on {machine}, and check "
                "that 'nft list ruleset' works."
            )


def check_restart(fleet: Fleet, record: ApplicationRecord, names: Collection[str]) -> None:
    """Raise an error unless the names are programs that the release can start again."""
    specs = fleet.lead_survey.specs
    for name in names:
        if name not in specs:
            raise Invalid(
                f"The file has no program {name!r}.{did_you_mean(name, list(specs))} Its programs "
                f"are {listed(specs)}."
            )
        if specs[name].is_scheduled:
            raise Invalid(
                f"{name} has a schedule, and each of its runs is a new process. Name a service, a "
                "worker or a one-time job."
            )

    if not record.current and all(specs[name].runs_once for name in names):
        return  # The first deploy after a removal may have to repeat a job that has a version.

    if not record.current:
        raise Rejected(f"{record.source} is not deployed. Deploy it without --restart.")

    folder = fleet.lead_survey.folder
    if folder != record.current:
        _refuse_folder_for_shipped(record, record.current)
        raise Rejected(
            f"{folder} is not the current release of {record.source}. Name {record.current}, or "
            "deploy without --restart."
        )

    if others := set(record.unfinished) - {folder}:
        raise Rejected(
            f"Some programs already run from {listed(others)}, and this deploy would roll them "
            "back. First finish that deploy or roll it back, without --restart."
        )


def check_skipped_jobs(fleet: Fleet, plan: Plan) -> None:
    """Raise ``Rejected`` if a job would miss a new value, such as the password that it sets."""
    for step in plan.steps:
        if not step.runs_once or step.batches:
            continue

        recorded = plan.record.programs.get(step.name)
        latest = {label_in(version): version for version in (recorded.history if recorded else ())}
        for machine, version in step.versions.items():
            names = fleet.surveys[machine].local[step.name].missed_values
            # A version's name has a hash of its values, so an equal name proves that none is new.
            if names and latest.get(label_in(version)) != version:
                verb = "has" if step.old[machine].job_key == step.job_key else "may have"
                raise Rejected(
                    f"{machine}: {step.name} {verb} a new value for {listed(names)}, but would not "
                    "run, because it has already succeeded for its version. Change the variable "
                    f"of its version in {fleet.env_file}, or add --restart {step.name}."
                )


def check_removal(fleet: Fleet, record: ApplicationRecord) -> None:
    """Raise ``Rejected`` unless the application is deployed, and the user has named its release.

    With ``--from``, the user names the project instead, which ``check_origin`` checks.
    """
    installed = set[str]()
    for survey in fleet.surveys.values():
        installed.update(accepted.folder for accepted in survey.accepted.values())

    if not (record.deploy or installed):
        raise Rejected(
            f"{record.source} has never been deployed, so there is nothing to remove. Run "
            "'waypost ps' to see all applications."
        )

    folders = _current_folders(record, installed)
    folder = fleet.lead_survey.folder
    if folders and folder not in folders and not is_shipped(folder):
        _refuse_folder_for_shipped(record, folders[0])
        raise Rejected(
            f"{folder} is not the current release of {record.source}, and --remove ends the whole "
            f"application. If you want that, name {folders[0]}. To get rid of an old release, "
            "delete its folder."
        )


def _refuse_folder_for_shipped(record: ApplicationRecord, current: str) -> None:
    if is_shipped(current):
        raise Rejected(f"{record.source} is deployed with --from. Name its project with --from.")


def _current_folders(record: ApplicationRecord, installed: Collection[str]) -> list[str]:
    """Return the folders that count as the current release. If nothing runs, there are none."""
    if record.current:
        return [record.current]

    if record.unfinished:
        # No deploy has completed. The user may name the latest folder from which a program runs, or
        # the folder of the latest attempt, which may have failed before any program was accepted.
        return [record.unfinished[-1], record.releases[-1].folder]

    return [] if record.is_removed else sorted(installed)


def removed_services(plan: Plan) -> list[str]:
    """Return the full names of the services that run now, and that the plan ends."""
    services = list[str]()
    for step in plan.steps:
        recorded = plan.record.programs.get(step.name)
        is_placed = recorded is not None and bool(recorded.machines)
        is_running = bool(step.old_versions) or is_placed
        if step.kind == "service" and step.is_removed and is_running:
            services.append(step.service)
    return services


def check_callers(callers: Mapping[str, Sequence[str]]) -> None:
    """Raise ``Rejected`` if any of the services that a deploy removes has callers."""
    sentences = [f"{service} is called by {listed(names)}." for service, names in callers.items()]
    if sentences:
        raise Rejected(
            f"This would remove a service that another application needs. {' '.join(sentences)} "
            "Remove those calls first, or add --anyway."
        )
