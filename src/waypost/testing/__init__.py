"""A registry for a test: in memory, on a thread of its own, on a clock that the test moves.

With pytest, use the fixture ``waypost_registry`` or ``waypost_async_registry``. With other test
frameworks, call ``registry``. See docs/testing.md.

pytest imports this package in every run if Waypost is installed, so it imports its names lazily.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from waypost._protocol.json_views import InstanceView
    from waypost.testing._controller import Provider
    from waypost.testing._registry import (
        AsyncClock,
        AsyncTemporaryRegistry,
        Clock,
        RegistryContext,
        TemporaryRegistry,
    )

__all__ = [
    "AsyncClock",
    "AsyncTemporaryRegistry",
    "Clock",
    "InstanceView",
    "Provider",
    "RegistryContext",
    "TemporaryRegistry",
    "registry",
]

_HOMES = {"InstanceView": "waypost._protocol.json_views", "Provider": "waypost.testing._controller"}


def registry() -> "RegistryContext":
    """Start a registry: ``with`` gives a ``TemporaryRegistry``, ``async with`` one to await."""
    from waypost._client.extras import require_server

    require_server()
    from waypost.testing._registry import RegistryContext

    return RegistryContext()


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES.get(name, "waypost.testing._registry")), name)
