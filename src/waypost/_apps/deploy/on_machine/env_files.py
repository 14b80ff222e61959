"""Protects the ``.env`` files in a release folder, which hold the secrets of its environments.

Production reads ``.env``, and an environment such as staging reads ``.env.staging``. A deploy
cannot know which ``.env.NAME`` files belong to an environment, so it treats all of them alike:

- Only the file's owner may read it.
- A program that opens it sees a copy with only its own variables, so dotenv libraries keep working.

The exception is a world-readable file in which a framework keeps committed settings, such as
``.env.production``. Programs in production see it unchanged. Those of other environments do not,
because it may name the production database.

An ``environment`` argument is the name of the environment, or "" for production.
"""

import re
import stat
from pathlib import Path
from typing import Final

from waypost._apps.deploy.units import is_shipped
from waypost._apps.file.variables import ENV_FILE, env_file_name
from waypost.errors import Invalid

# Matches the names of the files that can be replaced with a program's variables. The name must be
# safe to write into a systemd unit. A `.php` file is never replaced, because PHP would print the
# variables when it loads the file.
_REPLACEABLE: Final = re.compile(r"[\w.-]+(?<!\.php)", re.ASCII)

# Matches the files that Rails, Next.js, Symfony and the dotenv libraries read in production.
_OF_FRAMEWORK: Final = re.compile(
    r"\.env\.(production|prod|local|defaults|example|sample|dist|schema)(\.local)?(\.php)?"
)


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
        if file.is_symlink() and is_shipped(str(folder)):
            continue  # Its target is shared with other releases.
        if file.name == env_file_name(environment) or not _has_public_settings(file):
            file.chmod(file.stat().st_mode & 0o700)


def replaced_in(folder: Path, environment: str) -> list[Path]:
    """Return the files in whose place a program of an environment sees its own variables."""
    files = [file for file in _files_in(folder) if _REPLACEABLE.fullmatch(file.name)]
    if environment:
        return files
    return [file for file in files if not _has_public_settings(file)]


def _has_public_settings(file: Path) -> bool:
    """Return True if a file has a framework's name, and every user may read it."""
    return bool(_OF_FRAMEWORK.fullmatch(file.name) and file.stat().st_mode & stat.S_IROTH)


def stored_below(folder: Path, path: str) -> list[Path]:
    """Return the ``.env`` files that are links into ``path``, a part of the release folder.

    A program that got a copy of ``path`` could read all secrets in those files.
    """
    return [file for file in _files_in(folder) if file.resolve().is_relative_to(folder / path)]


def _files_in(folder: Path) -> list[Path]:
    """Return the ``.env`` and ``.env.*`` files of a release folder."""
    candidates = folder / ENV_FILE, *sorted(folder.glob(f"{ENV_FILE}.*"))
    # A link must not make root change a file outside the release.
    return [file for file in candidates if file.is_file() and file.resolve().is_relative_to(folder)]
