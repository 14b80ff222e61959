"""A pytest plugin with fixtures that give each test its own registry.

pytest loads this plugin in every run if Waypost is installed. It therefore only defines fixtures,
and defers expensive imports until a fixture is used.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest

# pytest reads every attribute of a plugin, which would resolve a lazy import.
if TYPE_CHECKING:
    from waypost.testing._registry import AsyncTemporaryRegistry, TemporaryRegistry

__all__ = ["waypost_async_registry", "waypost_registry"]


# The scope makes this run before a test's mocks. Removing a mock would remove a patch on top of it.
@pytest.fixture(scope="session")
def _waypost_switch() -> Callable[..., None]:  # pyright: ignore[reportUnusedFunction]
    from waypost.integrations._instrument import call_by_name_in_tests

    call_by_name_in_tests(is_on=False)
    return call_by_name_in_tests


@pytest.fixture
def waypost_registry(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path_factory: pytest.TempPathFactory,
    _waypost_switch: Callable[..., None],
) -> Iterator[TemporaryRegistry]:
    """Run an in-memory registry with a manual clock for one test.

    During the test, calls to ``NAME.waypost`` and all clients without an explicit address use this
    registry, even those that were created at import time. The test fails if such a client cannot
    move, because it is an open asyncio client or has already registered an instance. A gRPC
    channel from import time follows only if ``waypost.grpc.channel`` has created it.

    The fixture points ``$WAYPOST`` at the registry, and ``$XDG_CACHE_HOME`` at a temporary
    directory so that clients do not write to ``~/.cache``.

    Args:
        monkeypatch: The pytest fixture that sets the environment variables.
        tmp_path_factory: The pytest fixture that creates the cache directory.
        _waypost_switch: The function that switches calls by name on and off.

    Yields:
        The running registry.
    """
    from waypost._client.settings.extras import server_problem
    from waypost.testing import registry
    from waypost.testing._defaults import moved_clients, why_not_movable

    if problem := server_problem():
        pytest.fail(problem, pytrace=False)
    if reason := why_not_movable():
        pytest.fail(
            f"{reason} before this test, so it cannot use the registry of waypost_registry. Do "
            "that in the test or in a fixture that requests waypost_registry, and undo it there.",
            pytrace=False,
        )

    with registry() as temporary:
        monkeypatch.setenv("WAYPOST", temporary.address)
        for local_setting in "WAYPOST_OVERRIDE", "WAYPOST_REGISTER":
            monkeypatch.delenv(local_setting, raising=False)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("waypost-cache")))

        with moved_clients():
            _waypost_switch(is_on=True)
            yield temporary
            _waypost_switch(is_on=False)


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
