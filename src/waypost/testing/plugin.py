"""The pytest plugin: a registry of its own for each test that asks for one.

Loaded by every run of pytest wherever Waypost is installed: what is heavy is imported by the
fixture, and nothing else is done to a run.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from waypost.testing._registry import AsyncTemporaryRegistry, TemporaryRegistry

__all__ = ["waypost_async_registry", "waypost_registry"]


@pytest.fixture
def waypost_registry(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> "Iterator[TemporaryRegistry]":
    """A registry for this test alone, at ``$WAYPOST``, on a clock that the test moves.

    What clients keep for a later start goes to a temporary directory instead of ``~/.cache``.
    """
    from waypost._client.extras import server_problem
    from waypost.integrations._outbound.balancer import close_shared_clients
    from waypost.testing import registry

    if problem := server_problem():
        pytest.fail(problem, pytrace=False)
    with registry() as temporary:
        monkeypatch.setenv("WAYPOST", temporary.address)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("waypost-cache")))
        close_shared_clients()  # an HTTP client of a module may have called another registry
        yield temporary
        close_shared_clients()


# A plain fixture works with every async plugin and mode, whereas pytest-asyncio and anyio each need
# async fixtures declared in their own way. The registry has its own thread, and needs no loop.
@pytest.fixture
def waypost_async_registry(waypost_registry: "TemporaryRegistry") -> "AsyncTemporaryRegistry":
    """Provide the registry of ``waypost_registry`` to an asyncio test, with methods to await."""
    from waypost.testing._registry import as_async

    return as_async(waypost_registry)
