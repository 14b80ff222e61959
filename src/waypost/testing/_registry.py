"""The blocking and asyncio interfaces to a test registry.

Both run the methods of ``RegistryController`` on the registry's own event loop, so the registry
keeps running while a test blocks.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate

from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig
from waypost.testing._controller import FakeClock, RegistryController

type _Method[**P, T] = Callable[Concatenate[RegistryController, P], Coroutine[Any, Any, T]]


class _Running:
    """A registry that runs on a background thread until ``stop`` is called."""

    def __init__(self) -> None:
        clock = FakeClock()
        thread = ServerThread(ServerConfig(native_port=0, http_port=None), clock=clock)
        self.thread = thread.start()
        self._is_stopped = False
        self.controller = RegistryController(thread.server, clock)
        thread.submit(self.controller.take_over()).result()

    def stop(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self.thread.submit(self.controller.hang_up()).result()
            self.thread.stop()


class _Controls:
    def __init__(self, running: _Running) -> None:
        self._running = running


def _blocking[**P, T](method: _Method[P, T]) -> Callable[Concatenate[_Controls, P], T]:
    """Wrap a controller method as a blocking method."""

    @wraps(method)
    def call(self: _Controls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass  # Make the call outside this handler, so that its errors are not chained.
        else:
            raise RuntimeError(
                "This call would block the event loop of the test. Use the waypost_async_registry "
                "fixture or 'async with waypost.testing.registry()'."
            )
        running = self._running  # pyright: ignore[reportPrivateUsage]
        return running.thread.submit(method(running.controller, *args, **kwargs)).result()

    return call


def _awaited[**P, T](
    method: _Method[P, T],
) -> Callable[Concatenate[_Controls, P], Coroutine[Any, Any, T]]:
    """Wrap a controller method so that it can be awaited from any event loop."""

    @wraps(method)
    async def call(self: _Controls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        running = self._running  # pyright: ignore[reportPrivateUsage]
        work = method(running.controller, *args, **kwargs)
        return await asyncio.wrap_future(running.thread.submit(work))

    return call


class Clock(_Controls):
    """The clock of a test registry, which only moves when ``advance`` is called."""

    advance = _blocking(RegistryController.advance)


class TemporaryRegistry(_Controls):
    """An in-memory registry for one blocking test.

    Get it from the ``waypost_registry`` fixture or from ``with waypost.testing.registry()``. Except
    for ``stop``, its methods raise ``RuntimeError`` inside a running event loop.

    Attributes:
        address: The address that clients connect to, as ``host:port``.
        clock: The registry's clock, which only moves when the test advances it.
    """

    def __init__(self, running: _Running) -> None:
        super().__init__(running)
        self.address = running.thread.server.native_address
        self.clock = Clock(running)

    _open_http = _blocking(RegistryController.open_http)
    instances = _blocking(RegistryController.instances)
    wait_for = _blocking(RegistryController.wait_for)
    settle = _blocking(RegistryController.settle)
    silence = _blocking(RegistryController.silence)
    kill = _blocking(RegistryController.kill)
    revive = _blocking(RegistryController.revive)
    revoke_lock = _blocking(RegistryController.revoke_lock)

    @property
    def http_address(self) -> str:
        """The address of the HTTP API, as ``host:port``. The API starts on first access."""
        return self._open_http()

    def stop(self) -> None:
        """Stop the registry abruptly, as if it had crashed. Stopping twice has no effect."""
        self._running.stop()


class AsyncClock(_Controls):
    """The clock of a test registry, which only moves when ``advance`` is called."""

    advance = _awaited(RegistryController.advance)


class AsyncTemporaryRegistry(_Controls):
    """An in-memory registry for one asyncio test.

    Get it from the ``waypost_async_registry`` fixture or from ``async with
    waypost.testing.registry()``.

    Attributes:
        address: The address that clients connect to, as ``host:port``.
        clock: The registry's clock, which only moves when the test advances it.
    """

    def __init__(self, running: _Running) -> None:
        super().__init__(running)
        self.address = running.thread.server.native_address
        self.clock = AsyncClock(running)

    open_http = _awaited(RegistryController.open_http)
    instances = _awaited(RegistryController.instances)
    wait_for = _awaited(RegistryController.wait_for)
    settle = _awaited(RegistryController.settle)
    silence = _awaited(RegistryController.silence)
    kill = _awaited(RegistryController.kill)
    revive = _awaited(RegistryController.revive)
    revoke_lock = _awaited(RegistryController.revoke_lock)

    async def stop(self) -> None:
        """Stop the registry abruptly, as if it had crashed. Stopping twice has no effect."""
        await asyncio.to_thread(self._running.stop)


def as_async(registry: TemporaryRegistry) -> AsyncTemporaryRegistry:
    """Return an awaitable interface to the same registry."""
    return AsyncTemporaryRegistry(registry._running)  # pyright: ignore[reportPrivateUsage]


class RegistryContext:
    """A context manager that starts a test registry on entry and stops it on exit.

    ``with`` yields a ``TemporaryRegistry``, and ``async with`` yields an
    ``AsyncTemporaryRegistry``.
    """

    def __init__(self) -> None:
        self._running: _Running | None = None

    def __enter__(self) -> TemporaryRegistry:
        self._running = _Running()
        return TemporaryRegistry(self._running)

    def __exit__(self, *_: object) -> None:
        assert self._running is not None
        self._running.stop()

    async def __aenter__(self) -> AsyncTemporaryRegistry:
        self._running = await asyncio.to_thread(_Running)
        return AsyncTemporaryRegistry(self._running)

    async def __aexit__(self, *_: object) -> None:
        assert self._running is not None
        await asyncio.to_thread(self._running.stop)
