"""The files with the variables of a release's environments, which only root may read.

A deploy cannot know which ``.env.NAME`` belongs to an environment, so it protects all of them. In
place of each, a program sees only its own variables, and a library such as dotenv keeps working.

The exception is the files in which frameworks keep committed settings, such as ``.env.production``.
Production sees those as they are. No other environment does, because they may name its database.
"""

import re
import stat
from pathlib import Path
from typing import Final

from waypost._application.variables import ENV_FILE, env_file_name
from waypost.errors import Invalid

_REPLACEABLE: Final = re.compile(r"[\w.-]+(?<!\.php)", re.ASCII)
"""Matches a name that a unit can contain. PHP would print variables in place of its code."""
_OF_FRAMEWORK: Final = re.compile(
    r"\.env\.(production|prod|local|defaults|example|sample|dist|schema)(\.local)?(\.php)?"
)
"""Matches the files that Rails, Next.js, Symfony and the dotenv libraries read in production."""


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


def make_private(folder: Path, environment: str) -> None:
    """Let only their owner read the files of all environments."""
    for file in _files_in(folder):
        if file.name == env_file_name(environment) or not _has_public_settings(file):
            file.chmod(file.stat().st_mode & 0o700)


def replaced_in(folder: Path, environment: str) -> list[Path]:
    """Return the files in whose place a program of an environment sees its own variables."""
    files = [file for file in _files_in(folder) if _REPLACEABLE.fullmatch(file.name)]
    if environment:
        return files
    return [file for file in files if not _has_public_settings(file)]


def _has_public_settings(file: Path) -> bool:
    return bool(_OF_FRAMEWORK.fullmatch(file.name) and file.stat().st_mode & stat.S_IROTH)


def stored_below(folder: Path, path: str) -> list[Path]:
    """Return the files that are links to a place below one of the release's paths."""
    return [file for file in _files_in(folder) if file.resolve().is_relative_to(folder / path)]


def _files_in(folder: Path) -> list[Path]:
    candidates = folder / ENV_FILE, *sorted(folder.glob(f"{ENV_FILE}.*"))
    # A link must not make root change a file outside the release.
    return [file for file in candidates if file.is_file() and file.resolve().is_relative_to(folder)]
