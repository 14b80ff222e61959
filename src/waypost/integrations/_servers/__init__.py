"""One module for each server, with everything that depends on that server's internals.

A module's ``install`` patches the server so that it states its address, and so that its application
gets a hook (see ``hooking``). That patch is on a function which the server looks up after it has
loaded the application, because the application may install the patch itself.
"""

from typing import Final

from waypost.integrations._patches import install_on_import

PATCHES: Final[dict[str, str]] = {
    "aiohttp.web": "aiohttp",
    "celery.worker.worker": "celery",
    "daphne.server": "daphne",
    "django.core.servers.basehttp": "development",
    "django.utils.autoreload": "development",
    "granian.asgi.impl": "granian",
    "granian.server.common": "granian",
    "granian.server.embed": "granian",
    "granian.server.embed.asyncio": "granian",
    "granian.server.embed.trio": "granian",
    "granian.server.mp": "granian",
    "granian.server.mt": "granian",
    "granian.wsgi.impl": "granian",
    "grpc": "grpc",
    "gunicorn.arbiter": "gunicorn",
    "hypercorn.asyncio": "hypercorn",
    "hypercorn.run": "hypercorn",
    "hypercorn.trio": "hypercorn",
    "uvicorn.main": "uvicorn",
    "waitress.server": "waitress",
    "werkzeug._reloader": "development",
    "werkzeug.serving": "development",
}
"""The module with ``install(module)`` for each module of a library."""


def patch_servers() -> None:
    """Patch the servers that this process has imported, and those that it will import."""
    for library, patch in PATCHES.items():
        install_on_import(library, f"{__name__}.{patch}")
