"""Gives uvicorn the ASGI hook."""

from typing import Any

from waypost.integrations._instrument.servers.hooks import hook_app, ports_of, wrap


def install(module: Any, name: str) -> None:
    async def startup(wrapped: Any, server: Any, args: Any, kwargs: Any) -> None:
        config, ports = server.config, [server.config.port]
        # A program may serve one configuration several times.
        config.loaded_app = config.__dict__.setdefault("_waypost_app", config.loaded_app)
        hook_app("uvicorn", name, "asgi", config, "loaded_app", lambda: ports)
        await wrapped(*args, **kwargs)
        listeners = getattr(server, "servers", ())
        ports[:] = ports_of(each.getsockname() for one in listeners for each in one.sockets)

    wrap(module, "Server.startup", startup)
