"""A pytest plugin with fixtures that give each test its own registry.

pytest loads this plugin in every run if Waypost is installed. It therefore only defines fixtures,
and defers expensive imports until a fixture is used.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

# pytest reads every attribute of a plugin, which would resolve a lazy import.
if TYPE_CHECKING:
    from waypost.testing._registry import AsyncTemporaryRegistry, TemporaryRegistry

__all__ = ["waypost_async_registry", "waypost_registry"]


@pytest.fixture
def waypost_registry(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[TemporaryRegistry]:
    """Run an in-memory registry with a manual clock for one test.

    The fixture points ``$WAYPOST`` at the registry, and ``$XDG_CACHE_HOME`` at a temporary
    directory so that clients do not write to ``~/.cache``.

    Args:
        monkeypatch: The pytest fixture that sets the environment variables.
        tmp_path_factory: The pytest fixture that creates the cache directory.

    Yields:
        The running registry.
    """
    from waypost._calls.router import close_shared_clients
    from waypost._client.settings.extras import server_problem
    from waypost.testing import registry

    if problem := server_problem():
        pytest.fail(problem, pytrace=False)

    with registry() as temporary:
        monkeypatch.setenv("WAYPOST", temporary.address)
        for local_setting in "WAYPOST_OVERRIDE", "WAYPOST_REGISTER":
            monkeypatch.delenv(local_setting, raising=False)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("waypost-cache")))

        # Discard shared registry clients, which may still be connected to an earlier test's
        # registry.
        close_shared_clients()
        yield temporary
        close_shared_clients()


# This is deliberately a synchronous fixture. pytest-asyncio and anyio declare async fixtures in
# different ways, but a synchronous fixture works with both. The registry runs on its own thread, so
# it does not need the test's event loop.
@pytest.fixture
def waypost_async_registry(waypost_registry: TemporaryRegistry) -> AsyncTemporaryRegistry:
    """Provide the registry of ``waypost_registry`` to an asyncio test.

    Args:
        waypost_registry: The fixture that runs the registry.

    Returns:
        The same registry, with awaitable methods.
    """
    from waypost.testing._registry import as_async

    return as_async(waypost_registry)
