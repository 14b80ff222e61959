"""Patches that give a server its hook."""

from typing import Final

PATCHES: Final[dict[str, str]] = {}
"""The module with ``install(module, name, options)`` for each module of a library."""
