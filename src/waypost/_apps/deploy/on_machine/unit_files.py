"""Finds and names the systemd unit files of one application on this machine."""

import io
import os
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.deploy.units import Mark
from waypost._base.os.files import create_directory

_SUFFIXES: Final = ".service", ".target", ".timer"


def marked_units(directory: Path) -> Iterator[tuple[str, Mark, str]]:
    """Yield the name, the mark and the text of each unit with a mark, in the order of the names."""
    try:
        with os.scandir(directory) as entries:
            files = sorted(
                (entry.name, entry.path)
                for entry in entries
                if entry.name.endswith(_SUFFIXES) and entry.is_file()
            )
    except FileNotFoundError:
        return

    for unit, path in files:
        try:
            with io.FileIO(path) as file:
                text = file.readall().decode(errors="replace")
        except FileNotFoundError:  # The deploy of another application may delete it.
            continue

        if mark := units.mark_in(text):
            yield unit, mark, text


class UnitFiles:
    """The unit files of one application, below ``root``. Each call reads them from disk again."""

    def __init__(self, root: Path, source: str) -> None:
        self._root = root
        self._source = source
        self.directory = root / "etc/systemd/system"

    def all_marks(self) -> Iterator[tuple[str, Mark]]:
        """Yield the name and the mark of each unit, for all applications on this machine."""
        for unit, mark, _ in marked_units(self.directory):
            yield unit, mark

    def marks(self) -> dict[str, Mark]:
        """Return the marks of this application's units, by the names of the units."""
        return {unit: mark for unit, mark in self.all_marks() if mark.source == self._source}

    def accepted(self) -> dict[str, AcceptedVersion]:
        """Return the accepted version of each program, as its target describes it."""
        return {mark.program: mark.accepted for mark in self.marks().values() if mark.accepted}

    def enable(self, targets: Iterable[str]) -> None:
        """Make a boot start some targets."""
        missing = [link for link in map(self.boot_link, targets) if not link.is_symlink()]
        if not missing:
            return

        folder = missing[0].parent
        create_directory(folder, 0o777)
        for link in missing:
            link.symlink_to(Path("/", self.directory.relative_to(self._root), link.name))
        host.run("sync", str(folder))

    def exists(self, path: PurePosixPath) -> bool:
        """Return True if an absolute path exists below ``root``, even as a broken link."""
        return os.path.lexists(self._root / path.relative_to("/"))

    def boot_link(self, target: str) -> Path:
        """Return the path of the link that makes a boot start a target."""
        return self.directory / "multi-user.target.wants" / target

    def account(self, name: str) -> str:
        """Return the name of a program's user, from which its units' names are derived."""
        return units.account_of(self._source, name)

    def target(self, name: str) -> str:
        return f"{self.account(name)}.target"

    def booted_units(self, name: str, accepted: AcceptedVersion) -> list[str]:
        return units.booted_units(self.account(name), accepted)
