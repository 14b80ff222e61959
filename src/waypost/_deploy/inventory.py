"""The programs that have been deployed on a machine, and how a user's words select among them."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from waypost._deploy import units
from waypost._deploy.state import stored_owners
from waypost._deploy.units import Mark
from waypost.errors import Invalid, UnknownService


class DeployedProgram(msgspec.Struct, frozen=True):
    """A program that runs on a machine, or that has a log there."""

    source: str
    namespace: str
    name: str
    version: str = ""
    """The accepted version, or "" if the program was removed or has never been accepted."""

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

    def includes(self, program: DeployedProgram) -> bool:
        return program.namespace == self.namespace and self.name in ("", program.name)


def title_of(namespace: str, name: str) -> str:
    """Return the word for a program on a command line."""
    return f"{namespace}/{name}" if namespace else name


def selection_of(title: str, namespace: str) -> Selection:
    """Combine the argument PROGRAM with ``--namespace``, or raise ``Invalid`` if they disagree."""
    prefix, slash, name = title.rpartition("/")
    chosen = "" if namespace == "/" else namespace
    if slash and namespace and prefix != chosen:
        raise Invalid(f"{title} is not in the namespace {namespace}. Remove --namespace.")
    return Selection(prefix or chosen, name)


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
    programs = dict[str, DeployedProgram]()
    for mark in *stored_owners(root), *_marks_of_targets(root):
        version = mark.accepted.version if mark.accepted else ""
        programs[mark.account] = DeployedProgram(mark.source, mark.namespace, mark.program, version)
    return list(programs.values())


def _marks_of_targets(root: Path) -> Iterator[Mark]:
    for path in sorted(root.glob("etc/systemd/system/*.target")):
        with suppress(FileNotFoundError):  # A deploy may delete it.
            if mark := units.mark_in(path.read_text(errors="replace")):
                yield mark
