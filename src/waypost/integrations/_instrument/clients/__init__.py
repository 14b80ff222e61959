"""Patches that send requests for .waypost hosts through the adapters."""

from typing import Final

PATCHES: Final[dict[str, str]] = {}
"""The module with ``install(module, registry)`` for each module of a library."""
