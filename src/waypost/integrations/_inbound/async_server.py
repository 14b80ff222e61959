"""The part that the hooks for ASGI, Sanic and aiohttp share: a server on an event loop."""

import asyncio
import atexit
import sys
from collections.abc import Callable
from typing import Any, Final, cast

from waypost._client.application import SafeLogger
from waypost.integrations._inbound import first_request
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.own_address import AddressSearch, has_closed
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    finish_requests,
    registered_by_master,
)
from waypost.integrations._inbound.startup import is_called_by_test_client
from waypost.integrations._inbound.stop_signal import StopSignal, is_hypercorn
from waypost.integrations._options import HookOptions, with_defaults

log = SafeLogger("waypost.integrations")

_STARTING: Final = (
    "the application's startup has not finished. Find the startup or lifespan handler that blocks."
)


class AsyncServer:
    """Registers the server of one process between ``start`` and ``stop``.

    Attributes:
        cancels_requests: Whether the server cancels running requests when it receives SIGTERM. If
            so, the signal is delayed until the requests have finished.
        is_replaced: Whether a later hook for the same application and name takes precedence.
    """

    def __init__(self, name: str, options: HookOptions) -> None:
        options = with_defaults(name, options)
        self.meter = LoadMeter()
        self.registration = ServerRegistration(name, self.meter, options)
        self.registration.has_closed = has_closed
        self.stop_signal = StopSignal(self._drain)
        self.cancels_requests = self.is_replaced = False
        self._options = options
        self._is_ready: Callable[[], bool] = lambda: True

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the arguments, so that a copy registers when it is served."""
        return (
            AsyncServer,
            (self.registration.name, self._options),
            {"is_replaced": self.is_replaced},
        )

    def prepare(self, *, holds_signal: bool = True) -> None:
        """Report that the application's startup begins, so that a slow startup is logged."""
        self.start(holds_signal=holds_signal, is_ready=lambda: False)

    def start(
        self, *, holds_signal: bool = True, is_ready: Callable[[], bool] = lambda: True
    ) -> None:
        """Register the server once it responds. Call this method on the server's event loop.

        Args:
            holds_signal: Whether to drain the instance before the server receives SIGTERM.
            is_ready: Returns False while the application is still starting.
        """
        registration, self._is_ready = self.registration, is_ready
        first_request.note_call(registration.name)
        if (
            self.is_replaced
            or registration.is_running
            or registration.name in registered_by_master
            or is_called_by_test_client()
        ):
            return
        search = AddressSearch(
            self._options.get("port"),
            registration.name,
            registration.host,
            "started",
            may_listen_on=registration.may_listen_on,
        )
        loop = _running_loop()

        # Some servers install their signal handler only after the application has started.
        def hold_once() -> None:
            registration.on_look = lambda: None
            loop.call_soon_threadsafe(self.stop_signal.hold)

        if holds_signal:
            registration.on_look = hold_once
        registration.start(
            lambda: search() if self._is_ready() else _STARTING, program=loop, is_worker=True
        )
        atexit.register(registration.stop, drain=False)  # Not every server reports its shutdown.

    async def stop(self, *, drain: bool = False) -> None:
        """End the registration. Pass ``drain=True`` only if the server still accepts requests."""
        atexit.unregister(self.registration.stop)
        if self.registration.is_running and not self._is_ready():
            log.warning(
                "%s is not registered, because the application's startup failed. Fix the error in "
                "its lifespan handler.",
                self.registration.name,
            )
        is_trio = isinstance(_running_loop(), _TrioLoop)
        in_thread = sys.modules["trio"].to_thread.run_sync if is_trio else asyncio.to_thread
        await in_thread(lambda: self.registration.stop(drain=drain))

    def _drain(self) -> None:
        self.registration.stop(drain=True)
        if self.cancels_requests or self.stop_signal.is_fatal or is_hypercorn():
            finish_requests(lambda: self.meter.has_requests)


class _TrioLoop:
    """Provides the running Trio loop with the two asyncio methods that other threads call."""

    def __init__(self) -> None:
        self._token: Any = sys.modules["trio"].lowlevel.current_trio_token()

    def call_soon_threadsafe(self, callback: Callable[[], object]) -> None:
        self._token.run_sync_soon(callback)

    def is_closed(self) -> bool:
        return False  # Trio cannot report this. The lifespan protocol ends the registration.


def _running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return cast("asyncio.AbstractEventLoop", _TrioLoop())
