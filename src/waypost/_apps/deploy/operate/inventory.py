"""The programs that have been deployed on a machine, and how a user's words select among them."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from waypost._apps.deploy import units
from waypost._apps.deploy.state import stored_programs
from waypost._apps.deploy.units import Mark, title_of
from waypost._base.protocol.native.applications import environment_of
from waypost.errors import Invalid, UnknownService


class DeployedProgram(msgspec.Struct, frozen=True):
    """A program that runs on a machine, or that has a log there."""

    source: str
    namespace: str
    name: str

    # The accepted version, or "" if the program was removed or has never been accepted.
    version: str = ""

    build: str = ""  # The `build` of the accepted version.

    @property
    def account(self) -> str:
        return units.account_of(self.source, self.name)

    @property
    def title(self) -> str:
        return title_of(self.namespace, self.name)


class Selection(msgspec.Struct, frozen=True):
    """One program of a namespace, or all of them if the name is empty."""

    namespace: str
    name: str

    # An environment whose namespaces are selected too, such as `staging` for `shop-staging`.
    environment: str = ""

    def includes(self, program: DeployedProgram) -> bool:
        if self.name not in ("", program.name):
            return False
        if self.environment and self.environment == environment_of(program.source):
            return True
        return program.namespace == self.namespace

    def only_one_of(self, programs: Iterable[DeployedProgram]) -> DeployedProgram | None:
        """Return the selected program, if any, or raise ``Invalid`` if there are several."""
        selected = list(filter(self.includes, programs))
        if len(selected) > 1:
            titles = " or ".join(sorted(program.title for program in selected))
            raise Invalid(f"Several applications have a program {self.name}. Write {titles}.")
        return selected[0] if selected else None


def selection_of(title: str, namespace: str | None) -> Selection:
    """Combine the argument PROGRAM with ``--namespace``, or raise ``Invalid`` if they disagree.

    PROGRAM is ``api`` or ``shop/api``. ``--namespace`` may also name an environment, so ``staging``
    agrees with both ``staging/api`` and ``shop-staging/api``.
    """
    prefix, slash, name = title.rpartition("/")
    if namespace is None:
        return Selection(prefix, name)
    if not slash:
        return Selection(namespace, name, environment=namespace)

    is_of_environment = prefix.endswith(f"-{namespace}")
    if prefix != namespace and not is_of_environment:
        raise Invalid(f"{title} is not in the namespace {namespace or '/'}. Remove --namespace.")
    return Selection(prefix, name)


def not_found(
    selection: Selection, choices: Iterable[DeployedProgram], machines: Iterable[str]
) -> UnknownService:
    """Return the error for a selection that includes none of the programs of some machines."""
    if selection.name:
        subject = f"No program {title_of(selection.namespace, selection.name)}"
    elif selection.namespace:
        subject = f"No program of the namespace {selection.namespace}"
    else:
        subject = "No program of the default namespace"

    problem = f"{subject} is deployed on {', '.join(machines)}."
    if titles := sorted({program.title for program in choices}):
        return UnknownService(f"{problem} Choose from {', '.join(titles)}, or change --ssh.")
    return UnknownService(f"{problem} Name its machines with --ssh.")


def programs_on(root: Path) -> list[DeployedProgram]:
    """Return every program that a deploy has ever started on the machine below ``root``."""
    # Every program has an .owner file. Only an accepted one also has a systemd target, whose mark
    # names the version and therefore replaces the earlier entry.
    programs = dict[str, DeployedProgram]()
    for mark in *stored_programs(root), *_marks_of_targets(root):
        program = DeployedProgram(mark.source, mark.namespace, mark.program)
        if mark.accepted:
            program = replace(program, version=mark.accepted.version, build=mark.accepted.build)
        programs[mark.account] = program
    return list(programs.values())


def _marks_of_targets(root: Path) -> Iterator[Mark]:
    for path in sorted(root.glob("etc/systemd/system/*.target")):
        with suppress(FileNotFoundError):  # A deploy may delete it.
            if mark := units.mark_in(path.read_text(errors="replace")):
                yield mark
