"""An in-memory registry for tests, which runs on its own thread with a manual clock.

With pytest, use the fixture ``waypost_registry`` or ``waypost_async_registry``. With other test
frameworks, call ``registry``.

pytest imports this package in every run if Waypost is installed, so its names are imported lazily.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from waypost._protocol.json_views import InstanceView
    from waypost.testing._providers import Provider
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

_HOMES = {"InstanceView": "waypost._protocol.json_views", "Provider": "waypost.testing._providers"}
"""The modules of the lazy names that are not defined in ``_registry``."""


def registry() -> RegistryContext:
    """Create an in-memory registry for a test.

    Returns:
        A context manager that starts the registry on entry and stops it on exit. ``with`` yields a
        ``TemporaryRegistry``, and ``async with`` yields an ``AsyncTemporaryRegistry``.

    Raises:
        Rejected: The server is not installed, or cannot run on this platform.
    """
    from waypost._client.settings.extras import require_server

    require_server()
    from waypost.testing._registry import RegistryContext

    return RegistryContext()


# Hide __getattr__ from type checkers, or they would accept any attribute name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES.get(name, "waypost.testing._registry")), name)
