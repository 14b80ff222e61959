"""Gives aiohttp's server its hook."""

from contextlib import suppress
from typing import Any

from waypost.integrations._instrument.servers.hooks import add_hook, ports_of, registered, wrap


def install(module: Any, name: str) -> None:
    def setup(wrapped: Any, runner: Any, args: Any, kwargs: Any) -> Any:
        def ports() -> list[int]:
            with suppress(OSError):  # The server's thread may just have closed a socket.
                return ports_of(runner.addresses)
            return []

        if not runner.app.frozen:  # Otherwise, an earlier runner has started the application.
            add_hook("aiohttp", name, lambda: registered("aiohttp", runner.app, name), ports)
        return wrapped(*args, **kwargs)

    wrap(module, "AppRunner.setup", setup)
