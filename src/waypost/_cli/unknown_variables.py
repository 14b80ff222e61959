"""Warnings about environment variables that look like settings but have no effect."""

import os
from collections.abc import Collection
from typing import Final
lazy from difflib import get_close_matches

from waypost._base.os.terminal import warn
from waypost._client.settings.variables import VARIABLES
from waypost.errors import did_you_mean

_PREFIX: Final = "WAYPOST_"

# How similar a name must be to a known one to count as a misspelling. The value admits one wrong
# letter in seven, but not a Kubernetes name like `WAYPOST_REDIS_PORT`.
_SIMILARITY_MIN: Final = 0.85


def warn_of_unknown_variables(prefix: str, known: Collection[str]) -> None:
    """Warn about each unknown variable with a prefix that only Waypost uses."""
    for name in _unknown(prefix, known):
        _warn(name, known)


def warn_of_misspelled_variables() -> None:
    """Warn about each unknown ``WAYPOST_`` variable that closely resembles a known one.

    Other unknown names cause no warning, because Kubernetes sets variables with the same prefix for
    every service whose name begins with "waypost".
    """
    known = [variable.removeprefix(_PREFIX) for variable in VARIABLES]
    for name in _unknown(_PREFIX, VARIABLES):
        if get_close_matches(name.removeprefix(_PREFIX), known, cutoff=_SIMILARITY_MIN):
            _warn(name, VARIABLES)


def _unknown(prefix: str, known: Collection[str]) -> list[str]:
    return [name for name in os.environ if name.startswith(prefix) and name not in known]


def _warn(name: str, known: Collection[str]) -> None:
    # This is not an error, because a platform may set the variable, or a newer release may know it.
    warn(f"Ignoring the unknown variable {name}.{did_you_mean(name, known)}")
