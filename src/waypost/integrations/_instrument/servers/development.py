"""Gives the development servers of Django and Flask the WSGI hook."""

from typing import Any

from waypost.integrations._instrument.servers.hooks import hook_app, ports_of, wrap


def install(module: Any, name: str) -> None:
    if module.__name__.startswith("django"):
        library, kind, field = "Django's development server", "WSGIServer", "application"
    else:
        library, kind, field = "Flask's development server", "BaseWSGIServer", "app"

    def serve(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
        app, ports = getattr(server, field), ports_of([server.server_address])
        detected = hook_app(library, name, "wsgi", server, field, lambda: ports)
        try:
            return wrapped(*args, **kwargs)
        finally:
            detected.stop()
            setattr(server, field, app)

    wrap(module, f"{kind}.serve_forever", serve)
