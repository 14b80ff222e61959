"""Registers a gRPC server between its ``start`` and its ``stop``."""

import asyncio
import atexit
from importlib import import_module
from typing import Any

from waypost.integrations._instrument.servers.hooks import add_hook, wrap


def install(_module: Any, name: str) -> None:
    def start(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
        _hook_of(server).prepare(server, name, is_async=False)
        wrapped(*args, **kwargs)
        _hook_of(server).start(None)

    async def start_async(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
        _hook_of(server).prepare(server, name, is_async=True)
        await wrapped(*args, **kwargs)
        _hook_of(server).start(asyncio.get_running_loop())

    for module, kind, on_start, on_stop in (
        (import_module("grpc._server"), "_Server", start, _stop),
        (import_module("grpc.aio._server"), "Server", start_async, _stop_async),
    ):
        wrap(module, f"{kind}.add_insecure_port", _add_port)
        wrap(module, f"{kind}.add_secure_port", _add_port)
        wrap(module, f"{kind}.stop", on_stop)
        wrap(module, f"{kind}.start", on_start)


class _Hook:
    def __init__(self) -> None:
        self.ports: list[int] = []
        self.registration: Any = None
        self._meter: Any = None

    def prepare(self, server: Any, name: str, *, is_async: bool) -> None:
        def hook() -> None:
            from waypost.integrations.grpc._server_setup import prepare

            self.registration, self._meter = prepare(server, name, {}, is_async=is_async)

        if self.ports and self.registration is None:
            add_hook("grpcio", name, hook, lambda: self.ports)

    def start(self, loop: asyncio.AbstractEventLoop | None) -> None:
        if (registration := self.registration) is None:
            return
        from waypost.integrations._inbound.own_address import listener_on
        from waypost.integrations._inbound.server_registration import finish_requests
        from waypost.integrations._inbound.stop_signal import StopSignal

        def drain() -> None:
            registration.stop(drain=True)
            if stop_signal.is_fatal and self._meter is not None:
                finish_requests(lambda: self._meter.has_requests)

        # If the program installs its own handler later, its call to ``stop`` drains the instance.
        stop_signal: StopSignal = StopSignal(drain)
        stop_signal.hold()
        port = min(self.ports, key=lambda each: each != registration.details.get("port"))
        registration.start(lambda: listener_on(port), program=loop, is_worker=True)
        atexit.register(registration.stop, drain=False)


def _hook_of(server: Any) -> _Hook:
    hook: _Hook = server.__dict__.setdefault("_waypost_hook", _Hook())
    return hook


def _add_port(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    port = wrapped(*args, **kwargs)
    if port > 1:  # gRPC returns 1 for a Unix socket.
        _hook_of(server).ports.append(port)
    return port


def _stop(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    if registration := _hook_of(server).registration:
        registration.stop(drain=True)
    return wrapped(*args, **kwargs)


async def _stop_async(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    try:
        if registration := _hook_of(server).registration:
            await asyncio.to_thread(registration.stop, drain=True)
    finally:
        await wrapped(*args, **kwargs)
