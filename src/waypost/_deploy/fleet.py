"""The machines of one deploy, and how far each of them is trusted.

The first machine is the *lead*. It alone reads the file for all, and talks to the registry. Another
machine may be compromised, so its survey must not decide how the programs of others are deployed.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from waypost._application.variables import env_file_name
from waypost._deploy.machine import Machine
from waypost._deploy.messages import Survey
from waypost._protocol.native.applications import environment_of
from waypost.errors import Invalid, Rejected


class Fleet(NamedTuple):
    """The machines and their surveys, by their host names."""

    machines: dict[str, Machine]
    surveys: dict[str, Survey]

    @property
    def lead(self) -> Machine:
        return next(iter(self.machines.values()))

    @property
    def lead_survey(self) -> Survey:
        return next(iter(self.surveys.values()))

    @property
    def env_file(self) -> str:
        """The name of the file with the variables."""
        return _env_file_of(self.lead_survey)

    @property
    def is_spread(self) -> bool:
        """Whether a caller may be on another machine than its callee."""
        return len(self.machines) > 1 or self.lead_survey.nodes > 1

    @property
    def is_removal(self) -> bool:
        """Whether the application ends. Any other release has at least one program."""
        return not self.lead_survey.specs

    @property
    def trusted(self) -> list[str]:
        """The machines that have proved that they have a node, and are therefore admins anyway."""
        proof = self.lead_survey.node_proof
        return [name for name, survey in self.surveys.items() if survey.node_proof == proof]


def survey_fleet(
    machines: Sequence[Machine],
    folder: str,
    holder: str | None,
    environment: str = "",
    *,
    is_removal: bool = False,
) -> Fleet:
    """Lock and check the machines, or raise an error.

    Args:
        machines: The machines, with the lead first.
        folder: The path of the release on each of them.
        holder: The description of this deploy for its locks, or None to take no lock.
        environment: The value of ``--namespace``, or "" for production.
        is_removal: Whether the machines treat the file as empty, apart from the application's name.
    """
    by_name = dict[str, Machine]()
    for machine in machines:
        name = machine.open_release(folder, environment, is_removal)
        if name in by_name:
            raise Invalid(
                f"{name}: Two machines have this host name. Name each machine once, and give each "
                "its own host name."
            )
        by_name[name] = machine

    if holder is not None:
        for name in sorted(by_name):  # In another order, two deploys could refuse each other.
            by_name[name].lock(holder)

    surveys = {name: machine.survey() for name, machine in by_name.items()}
    lead_name = next(iter(surveys))
    lead = surveys[lead_name]
    if not lead.key:
        raise Rejected(
            f"{lead_name} has no node, so it cannot apply the file. Begin --ssh with a machine "
            "that has one."
        )

    for name, survey in surveys.items():
        if survey.file_digest != lead.file_digest:
            raise Invalid(
                f"{name}: The file differs from that on {lead_name}. Copy the same release to all "
                "machines."
            )
        _require_same_placement(name, survey, lead)
        surveys[name] = _with_placed_programs(name, survey, lead)
    return Fleet(by_name, surveys)


def _env_file_of(survey: Survey) -> str:
    return env_file_name(environment_of(survey.source))


def _require_same_placement(machine: str, survey: Survey, lead: Survey) -> None:
    for name, spec in lead.specs.items():
        if survey.specs.get(name, spec).machines != spec.machines:
            raise Invalid(
                f"{machine}: The machines of {name} differ from those on the first machine. Give "
                f"their variable the same value in both {_env_file_of(lead)} files."
            )


def _with_placed_programs(machine: str, survey: Survey, lead: Survey) -> Survey:
    """Return a survey with exactly the programs that the lead's file places on its machine."""
    placed = [name for name, spec in lead.specs.items() if spec.is_placed_on(machine)]
    for name in placed:
        if name not in survey.local:
            raise Rejected(
                f"{machine}: The machine has not reported {name}. Install Waypost again."
            )

        # The lead's version decides whether a job has run, so that no other machine can skip it.
        spec = lead.specs[name]
        own_version = survey.specs.get(name, spec).version
        if spec.runs_once and (spec.version is None or spec.version != own_version):
            raise Invalid(
                f"{machine}: The version of {name} differs from that on the first machine. Give "
                f"its variable the same value in both {_env_file_of(lead)} files."
            )

    return replace(survey, local={name: survey.local[name] for name in placed})
