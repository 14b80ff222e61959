"""The machines of one deploy, and how far each of them is trusted.

The lead must have a registry node. Another machine may be compromised, so its survey must not
decide how programs are deployed elsewhere. The facts that all machines share are therefore taken
from the lead's survey.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from waypost._apps.deploy.messages import Survey
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.deploy.units import is_shipped
from waypost._apps.file.variables import env_file_name
from waypost._base.protocol.native.applications import environment_of
from waypost.errors import Invalid, Rejected


class Fleet(NamedTuple):
    """The machines and their surveys, by their host names. The lead is first in both."""

    machines: dict[str, Machine]
    surveys: dict[str, Survey]
    copies: tuple[str, ...] = ()  # The machines with another machine's units. See `recognition`.

    @property
    def lead(self) -> Machine:
        return next(iter(self.machines.values()))

    @property
    def lead_survey(self) -> Survey:
        return next(iter(self.surveys.values()))

    @property
    def env_file(self) -> str:
        """The name of the file with the environment's variables, such as ``.env``."""
        return _env_file_of(self.lead_survey)

    @property
    def is_spread(self) -> bool:
        """Whether a caller may be on another machine than its callee.

        That is assumed if the deploy has several machines, or the registry has several nodes.
        """
        return len(self.machines) > 1 or self.lead_survey.nodes > 1

    @property
    def trusted(self) -> list[str]:
        """The names of the machines that have a registry node, including the lead.

        Such a machine proves it by reporting the same secret as the lead. It already has an admin's
        access to the registry, so it gains nothing by lying in its survey.
        """
        proof = self.lead_survey.node_proof
        return [name for name, survey in self.surveys.items() if survey.node_proof == proof]


def survey_fleet(
    machines: Sequence[Machine],
    folder: str,
    holder: str | None,
    environment: str = "",
    *,
    is_removal: bool = False,
    placements: dict[str, tuple[str, ...]] | None = None,
) -> Fleet:
    """Lock the machines, collect their surveys, and check that these agree with the lead's.

    The lead comes first. ``holder`` describes this deploy for its locks, or is None to take no
    lock. The machines pass the other arguments to ``read_release``.
    """
    names = [each.open_release(folder, environment, is_removal, placements) for each in machines]
    by_name = locked(names, machines, holder)

    lead_name, *other_names = by_name
    lead = by_name[lead_name].survey()
    surveys = {lead_name: lead} | {name: by_name[name].survey(lead.members) for name in other_names}
    # Only a machine with a node knows ``version_key``, the secret for the hashes in versions.
    if not lead.version_key:
        raise lead_without_node(lead_name)

    for name, survey in surveys.items():
        if survey.file_digest != lead.file_digest:
            raise Invalid(
                f"{name}: The file differs from that on {lead_name}. Copy the same release to all "
                "machines."
            )
        _require_same_placement(name, survey, lead)
        surveys[name] = _with_placed_programs(name, survey, lead)

    _require_own_identities(surveys)
    return Fleet(by_name, surveys)


def locked[M: Machine](
    names: Sequence[str], machines: Sequence[M], holder: str | None
) -> dict[str, M]:
    """Return the machines by their host names, and lock them unless ``holder`` is None."""
    by_name = dict[str, M]()
    for name, machine in zip(names, machines, strict=True):
        if name in by_name:
            raise Invalid(
                f"{name}: Two machines have this host name. Name each machine once, and give each "
                "its own host name."
            )
        by_name[name] = machine

    if holder is not None:
        # All deploys lock in alphabetical order. Otherwise, two of them could each take one lock,
        # and both would fail at the other's.
        for name in sorted(by_name):
            by_name[name].lock(holder)
    return by_name


def lead_without_node(name: str) -> Rejected:
    return Rejected(
        f"{name} has no node, so it cannot apply the file. Begin --ssh with a machine that has one."
    )


def _require_own_identities(surveys: dict[str, Survey]) -> None:
    """Raise ``Rejected`` if two machines would end each other's token of a program."""
    first_users = dict[tuple[str, str], str]()
    for machine, survey in surveys.items():
        if not survey.token_holder:
            continue

        for program in survey.local:
            first = first_users.setdefault((survey.token_holder, program), machine)
            if first != machine:
                raise Rejected(
                    f"{first} and {machine} both use the identity {survey.token_holder}, as after "
                    "a copy of a disk. Give each machine its own /etc/waypost.token."
                )


def _env_file_of(survey: Survey) -> str:
    return (
        "--env-file" if is_shipped(survey.folder) else env_file_name(environment_of(survey.source))
    )


def _require_same_placement(machine: str, survey: Survey, lead: Survey) -> None:
    """Raise ``Invalid`` if a machine and the lead disagree about where a program runs.

    Their files are equal, but ``machines`` may use a variable, and each machine has its own values.
    """
    for name, spec in lead.specs.items():
        reported = survey.specs.get(name)
        if reported is not None and reported.machines != spec.machines:
            raise Invalid(
                f"{machine}: The machines of {name} differ from those on the first machine. Give "
                f"their variable the same value in both {_env_file_of(lead)} files."
            )


def _with_placed_programs(machine: str, survey: Survey, lead: Survey) -> Survey:
    """Return a survey with exactly the programs that the lead's file places on its machine.

    Any further program that the machine has reported is dropped. A missing program is an error, and
    so is a one-time job whose version differs from the lead's.
    """
    placed = [name for name, spec in lead.specs.items() if spec.is_placed_on(machine)]
    for name in placed:
        if name not in survey.local:
            raise Rejected(
                f"{machine}: The machine has not reported {name}. Install Waypost again."
            )

        # A one-time job is skipped if its version has already succeeded. The deploy looks up the
        # lead's version, so that no other machine can skip the job by claiming an old one. The
        # version is None if the machine lacks a variable that it uses.
        spec = lead.specs[name]
        reported = survey.specs.get(name, spec)
        versions_agree = spec.version is not None and spec.version == reported.version
        if spec.runs_once and not versions_agree:
            raise Invalid(
                f"{machine}: The version of {name} differs from that on the first machine. Give "
                f"its variable the same value in both {_env_file_of(lead)} files."
            )

    return replace(survey, local={name: survey.local[name] for name in placed})
