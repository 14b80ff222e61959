"""Runs the inbound proxy of ``waypost run --mtls`` on a thread of its own.

The proxy also has its own registry client. A flood of TLS handshakes therefore cannot delay the
main thread, which renews the instance's lease.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, TypeVar

from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.settings.options import connect_options
from waypost._lifecycle.settings import InstanceSettings
from waypost._net.event_loop import new_event_loop
from waypost._proxy.errors import LoopErrors
from waypost._proxy.inbound.server import InboundProxy
from waypost.errors import Invalid

_T = TypeVar("_T")


class Inbound(NamedTuple):
    """The proxy and its registry client. Run their coroutines with ``ProxyThread.run``."""

    core: ConsumerCore
    proxy: InboundProxy


class ProxyThread:
    """The proxy's thread and its event loop. The main thread calls all public methods."""

    def __init__(self, *, expects_enforcement: bool) -> None:
        self._expects_enforcement = expects_enforcement
        self._loop = new_event_loop()
        self._loop.set_exception_handler(LoopErrors())
        self._inbound: Inbound | None = None
        """None until ``open`` has created the proxy."""

    def start(self) -> None:
        threading.Thread(target=self._loop.run_forever, name="waypost inbound", daemon=True).start()

    def run(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Future[_T]":
        """Run a coroutine on the proxy's thread, and return a future for its result."""
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run a callback on the proxy's thread, without waiting for it."""
        self._loop.call_soon_threadsafe(callback)

    async def open(self, settings: InstanceSettings) -> Inbound:
        """Create the proxy and its registry client once, and wait until the proxy has settled."""
        return await self.run(self._open(settings))

    async def stop_listening(self) -> None:
        if self._inbound is not None:
            await self.run(self._inbound.proxy.stop_listening())

    async def close(self) -> None:
        """Close the proxy and its registry client, and end the thread."""
        await self.run(self._close())
        self.call_soon(self._loop.stop)

    # These methods run on the proxy's thread.

    async def _open(self, settings: InstanceSettings) -> Inbound:
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        has_registry = options.static is None and settings.get("registers", True)
        if not has_registry:
            raise Invalid("--mtls needs a registry. Set $WAYPOST to a connection string.")

        if self._inbound is None:
            core = ConsumerCore(options)
            proxy = InboundProxy(core, settings.name, expects_enforcement=self._expects_enforcement)
            self._inbound = Inbound(core, proxy)

        await self._inbound.proxy.settled()
        return self._inbound

    async def _close(self) -> None:
        if self._inbound is not None:
            await self._inbound.proxy.close()
            await self._inbound.core.close()
