"""Refuses a restart or a removal that the user cannot have meant. This module performs no I/O.

The checks compare the release folder that the user has named with the application's *record*, which
is the registry's history of its deploys.
"""

from collections.abc import Collection, Mapping, Sequence

from waypost._deploy.planning.fleet import Fleet
from waypost._deploy.planning.plan import Plan, listed
from waypost._protocol.native.applications import ApplicationRecord
from waypost.errors import Invalid, Rejected, did_you_mean


def check_restart(fleet: Fleet, record: ApplicationRecord, names: Collection[str]) -> None:
    """Raise an error unless the names are services or workers of the release that runs."""
    specs = fleet.lead_survey.specs
    for name in names:
        if name not in specs:
            raise Invalid(
                f"The file has no program {name!r}.{did_you_mean(name, list(specs))} Its programs "
                f"are {listed(specs)}."
            )
        if specs[name].kind == "job":
            raise Invalid(
                f"{name} is a job, and each of its runs is a new process. Name a service or a "
                "worker."
            )

    folder = fleet.lead_survey.folder
    if not record.current:
        raise Rejected(f"{record.source} is not deployed. Deploy it without --restart.")
    if folder != record.current:
        raise Rejected(
            f"{folder} is not the current release of {record.source}. Name {record.current}, or "
            "deploy without --restart."
        )

    others = set(record.unfinished) - {folder}
    if others:
        raise Rejected(
            f"Some programs already run from {listed(others)}, and this deploy would roll them "
            "back. First deploy one of the folders without --restart."
        )


def check_removal(fleet: Fleet, record: ApplicationRecord) -> None:
    """Raise ``Rejected`` unless the application is deployed, and the user has named its release."""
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
    if folders and folder not in folders:
        raise Rejected(
            f"{folder} is not the current release of {record.source}, and --remove ends the whole "
            f"application. If you want that, name {folders[0]}. To get rid of an old release, "
            "delete its folder."
        )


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
    """Return the declared names of the services that run now, and that the plan ends."""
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
