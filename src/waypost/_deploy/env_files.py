"""The files with the variables of a release's environments, which only root may read.

A deploy cannot know which ``.env.NAME`` belongs to an environment, so it protects all of them. In
place of each, a program sees only its own variables, and a library such as dotenv keeps working.
"""

import re
from pathlib import Path
from typing import Final

from waypost._application.variables import ENV_FILE, env_file_name
from waypost.errors import Invalid

_PLAIN_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)
"""Matches a name that a unit can contain. A file with another name is only unreadable."""


def require_own(folder: Path, environment: str) -> None:
    """Raise ``Invalid`` unless an environment has a file that is not also production's."""
    own = folder / env_file_name(environment)
    if not own.is_file():
        raise Invalid(
            f"{own} does not exist, and --namespace {environment} never reads {ENV_FILE}. Create "
            "the file, even if it is empty."
        )

    production = folder / ENV_FILE
    if production.exists() and own.samefile(production):
        raise Invalid(f"{own} is the same file as {ENV_FILE}. Give {environment} its own values.")


def make_private(folder: Path) -> None:
    """Let only their owner read the files of all environments."""
    for file in _files_in(folder):
        file.chmod(file.stat().st_mode & 0o700)


def replaced_in(folder: Path) -> list[Path]:
    """Return the files in whose place a program sees its own variables."""
    return [file for file in _files_in(folder) if _PLAIN_NAME.fullmatch(file.name)]


def _files_in(folder: Path) -> list[Path]:
    candidates = folder / ENV_FILE, *sorted(folder.glob(f"{ENV_FILE}.*"))
    # A link must not make root change a file outside the release.
    return [file for file in candidates if file.is_file() and file.resolve().is_relative_to(folder)]
