"""Patches that give a server its hook.

Each patch is on a function that the server looks up after it has loaded the application. The
application may therefore call ``instrument`` itself, and its own hook is known in time.
"""

from typing import Final

PATCHES: Final[dict[str, str]] = {
    "aiohttp.web_runner": "aiohttp",
    "celery.worker.worker": "celery",
    "django.core.servers.basehttp": "development",
    "django.utils.autoreload": "reloaders",
    "granian.asgi.impl": "granian",
    "granian.server.embed": "granian",
    "granian.server.mp": "granian",
    "granian.server.mt": "granian",
    "granian.wsgi.impl": "granian",
    "grpc": "grpc",
    "gunicorn.arbiter": "gunicorn",
    "hypercorn.asyncio": "hypercorn",
    "hypercorn.trio": "hypercorn",
    "multiprocessing.process": "spawned_workers",
    "uvicorn.server": "uvicorn",
    "werkzeug._reloader": "reloaders",
    "werkzeug.serving": "development",
}
"""The module with ``install(module, name)`` for each module of a library."""
