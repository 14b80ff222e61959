"""An in-memory registry for tests, which runs on its own thread with a manual clock.

With pytest, use the fixture ``waypost_registry`` or ``waypost_async_registry``. With other test
frameworks, call ``registry``.

pytest imports this package in every run if Waypost is installed, so its names are imported lazily.
Those that need the server use ``__getattr__``, because tools that read every attribute of every
module, such as freezegun, would resolve a ``lazy import``.
"""

from typing import TYPE_CHECKING

lazy from waypost._base.protocol.json_views import InstanceView
lazy from waypost._client.settings.extras import require_server
lazy from waypost.testing._providers import Provider

if TYPE_CHECKING:
    from waypost.testing._registry import (
        AsyncClock,
        AsyncTemporaryRegistry,
        Clock,
        RegistryContext,
        TemporaryRegistry,
    )
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'waypost.testing' has no attribute {name!r}")
        from waypost.testing import _registry

        return globals().setdefault(name, getattr(_registry, name))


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


def registry() -> RegistryContext:
    """Create an in-memory registry for a test.

    Returns:
        A context manager that starts the registry on entry and stops it on exit. ``with`` yields a
        ``TemporaryRegistry``, and ``async with`` yields an ``AsyncTemporaryRegistry``.

    Raises:
        Rejected: The server is not installed, or cannot run on this platform.
    """
    require_server()
    from waypost.testing._registry import RegistryContext

    return RegistryContext()
