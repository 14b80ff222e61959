"""Patches uvicorn, so that its application is measured and its addresses are reported."""

from typing import Any

from waypost._client.lifecycle.middleware import MeasuredAsgi
from waypost._client.lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, announced, wrap


def install(module: Any) -> None:
    wrap(module, "Server.startup", _startup)
    wrap(module, "Server.shutdown", _shutdown)
    wrap(module, "run", _run)


def _configured(settings: dict[str, Any]) -> list[Listening]:
    """Return the TCP address in uvicorn's settings, or an empty list if there is none."""
    has_port = not settings.get("uds") and settings.get("fd") is None
    return [Listening.at(("", settings.get("port", 8000)))] if has_port else []


def _run(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    with announced("uvicorn", _configured(kwargs)):
        wrapped(*args, **kwargs)


async def _startup(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    config = server.config
    addresses = addresses_of(kwargs.get("sockets") or ()) or _configured(config.__dict__)
    observed = ObservedRun("uvicorn", config.loaded_app, MeasuredAsgi, addresses)
    server._waypost = observed
    config.loaded_app = observed.app

    try:
        await wrapped(*args, **kwargs)
    finally:
        # A worker that has received SIGTERM must not register after the others have drained.
        if server.started and not server.should_exit:
            sockets = [sock for listener in server.servers for sock in listener.sockets]
            observed.serve(addresses_of(sockets, config.ssl))
        else:
            observed.close()


async def _shutdown(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
    observed = getattr(server, "_waypost", None)
    if observed is None:  # The server started before the patch.
        await wrapped(*args, **kwargs)
        return

    try:
        await observed.leave()
        await wrapped(*args, **kwargs)
    finally:
        observed.close()
