"""Chooses the PATH of a release's programs and of its build.

The PATH ends with the folder of Waypost's Python, which has the only ``python`` on some systems.
An upgrade installs Waypost in a new folder, with other libraries and perhaps another Python. A
command that takes something from the previous folder therefore keeps it.
"""

import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from waypost._application.local_programs import LocalProgram
from waypost._deploy import units
from waypost._deploy.on_machine.digests import scripts_in
from waypost._deploy.on_machine.unit_files import marked_units
from waypost._deploy.state import MachineState

_SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LAST_FOLDER: Final = re.compile(r"^Environment=PATH=.*:(.+)$", re.MULTILINE)
_COMMAND_NAME: Final = re.compile(r"(?<![\w./])\w[\w.-]*")


def search_path_of(folder: Path | str, last: str = "") -> str:
    """Return the PATH for a release folder. By default, it ends with this Python's folder."""
    return f"{folder}/.venv/bin:{_SYSTEM_PATH}:{last or _own_folder()}"


class SearchPaths:
    """The PATHs of an application with the command ``build``, on the machine below ``root``."""

    def __init__(self, root: Path, source: str, build: str) -> None:
        self._root = root
        self._source = source
        self._build = build.split()

    def of_build(self, folder: Path) -> str:
        previous = self._previous_folder("")
        is_needed = _needs(_text_of(self._build, folder, folder), previous, _SYSTEM_PATH)
        return search_path_of(folder, previous if is_needed else "")

    def widest(self, name: str, folder: Path) -> str:
        """Return a PATH with every folder that ``of_program`` may choose."""
        return f"{search_path_of(folder, self._previous_folder(name))}:{_own_folder()}"

    def of_program(self, name: str, program: LocalProgram, release: Path, runs_from: Path) -> str:
        """Return the PATH of a release's program, which may run from an earlier release."""
        previous = self._previous_folder(name)
        build = _text_of(self._build, release, release)
        words = [*program.command, *map(str, program.table.env.values())]
        text = _text_of(words, program.directory, release)

        # Only the units remember the folder for the next build.
        is_needed = _needs(build, previous, _SYSTEM_PATH)
        is_needed |= _needs(text, previous, f"{runs_from}/.venv/bin:{_SYSTEM_PATH}")
        return search_path_of(runs_from, previous if is_needed else "")

    def _previous_folder(self, name: str) -> str:
        """Return how the PATH ends in a program's units, or else in those of the application."""
        texts = [text for _, _, text in marked_units(self._root / "etc/systemd/system")]
        saved_units = sorted(MachineState(self._root, self._source).directory.glob("*.unit"))
        texts += [file.read_text("utf-8") for file in saved_units]

        folders = dict[str, str]()
        for text in texts:
            mark = units.mark_in(text)
            if mark and mark.source == self._source and (match := _LAST_FOLDER.search(text)):
                folders[mark.program] = match[1]
        return folders.get(name) or next(iter(folders.values()), "")


def _own_folder() -> str:
    return str(Path(sys.executable).parent)


def _text_of(words: Sequence[str], directory: Path, release: Path) -> str:
    """Return a command together with the contents of its scripts."""
    scripts = [path.read_text("utf-8", "replace") for path in scripts_in(words, directory, release)]
    return "\n".join([*words, *scripts])


def _needs(text: str, folder: str, before: str) -> bool:
    """Return True if a text names a command of a folder, and the PATH ``before`` lacks that."""
    if folder in ("", _own_folder()):
        return False

    names = set(_COMMAND_NAME.findall(text))
    commands = [name for name in names if shutil.which(name, path=folder)]
    return any(shutil.which(name, path=before) is None for name in commands)
