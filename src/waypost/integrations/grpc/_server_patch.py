"""Patches gRPC's servers, which are observed between their ``start`` and their ``stop``.

The patch keeps its state in attributes of the server:

- ``_waypost_ports`` lists the server's TCP ports.
- ``_waypost_observed`` is the ``ObservedRun`` that reports the server, from its start to its stop.
- ``waypost_has_hook`` marks a server that has a service name already. ``add_hook`` sets it.
"""

from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

from waypost.integrations._patches import automatic
from waypost.integrations._servers.hooking import ObservedRun, running_loop, wrap
lazy from waypost.integrations.grpc._server_hook import add_hook, address_of


def install(_module: Any) -> None:
    for module, kind, on_start, on_stop in (
        (import_module("grpc._server"), "_Server", _start, _stop),
        (import_module("grpc.aio._server"), "Server", _start_async, _stop_async),
    ):
        wrap(module, f"{kind}.add_insecure_port", _add_port)
        wrap(module, f"{kind}.add_secure_port", _add_port)
        wrap(module, f"{kind}.stop", on_stop)
        wrap(module, f"{kind}.start", on_start)


def _add_port(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    """Remember the server's TCP ports, because gRPC has no way to list them later."""
    port = wrapped(*args, **kwargs)
    if port > 1:  # gRPC returns 1 for a Unix socket.
        server._waypost_ports = [*getattr(server, "_waypost_ports", ()), port]
    return port


@contextmanager
def _starting(server: Any, *, is_async: bool) -> Generator[None]:
    """Add the hooks before a server's start, and report its addresses after the start."""
    # ``automatic`` has the service names from ``waypost run`` or ``waypost.instrument``.
    can_register = bool(automatic) and hasattr(server, "_waypost_ports")
    # ``waypost.grpc.serve`` sets ``waypost_has_hook``, and observes the server by itself.
    if not can_register or hasattr(server, "waypost_has_hook"):
        yield
        return

    observed = ObservedRun("grpcio", server, partial(add_hook, is_async=is_async))
    server._waypost_observed = observed
    yield

    addresses = [address_of(port) for port in server._waypost_ports]
    for observer in observed.observers:
        # An event loop may start a blocking server, but does not run that server's calls.
        observer.serve(addresses, running_loop() if is_async else None, "grpc")


def _start(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    with _starting(server, is_async=False):
        wrapped(*args, **kwargs)


async def _start_async(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    with _starting(server, is_async=True):
        await wrapped(*args, **kwargs)


def _stop(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    observed = server.__dict__.pop("_waypost_observed", None)
    if observed:
        for observer in observed.observers:
            observer.leave(drain=True)
        observed.close()
    return wrapped(*args, **kwargs)


async def _stop_async(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    try:
        observed = server.__dict__.pop("_waypost_observed", None)
        if observed:
            await observed.leave(drain=True)
            observed.close()
    finally:
        await wrapped(*args, **kwargs)
