"""The rows that ``matrix.py`` runs and publishes in docs/reference/support.md.

To add a row:

1. Put the application in ``shop/``. It serves GET and POST on ``/``, and returns the status from
   ``shop.status_for(body)``.
2. Show the file with the hook in docs/integrations/hooks.md, in a code block with
   ``title="FILE"``. Rows run in a directory that contains these files. A command on that page that
   ends with ``# NAME`` is available as ``COMMANDS[NAME]``.
3. Add a ``Row`` whose command listens on 0.0.0.0:8000.
4. Run the row with ``python -m tests.interop.deploy.matrix NAME``.
5. Update docs/reference/support.md with ``python -m tests.interop.deploy.support_page``.
"""

from typing import NamedTuple

from tests.interop.deploy.fleet import COMMANDS
from tests.interop.deploy.trials import GRPC_CALLERS
from tests.support.callers import CALLERS


class Row(NamedTuple):
    framework: str
    server: str
    worker: str
    command: str
    clients: tuple[str, ...] = CALLERS
    refusal: str = ""
    """If set, the server must exit with an error, and its output must contain this text."""
    exit_code: int = 0
    """The exit code of the server after SIGTERM, even without Waypost."""

    @property
    def name(self) -> str:
        """The name for the command line and for test ids, such as "flask-gunicorn-sync"."""
        return "-".join(f"{self.framework} {self.server} {self.worker}".lower().split())


TASKS = ("celery",)
_ADDRESS = "--host 0.0.0.0 --port 8000"
_UVICORN = "uvicorn asgi:app --host 0.0.0.0 --port 8000"
_PLAIN = f"uvicorn shop.asgi:app {_ADDRESS}"
_GUNICORN = "gunicorn shop.wsgi:app --bind 0.0.0.0:8000"
_GUNICORN_WSGI = "gunicorn wsgi:app --bind 0.0.0.0:8000 -c python:shop"  # This omits the hook.
_UWSGI_ROUTER = COMMANDS["uWSGI"].replace("--http-socket", "--http")

ROWS = [
    # ASGI
    Row("Starlette", "uvicorn", "single process", _UVICORN),
    Row("Starlette", "uvicorn", "2 workers", COMMANDS["uvicorn"]),
    Row("Starlette", "granian", "2 workers", COMMANDS["granian"]),
    Row("Starlette", "hypercorn", "asyncio", COMMANDS["hypercorn"]),
    Row("Starlette", "hypercorn", "uvloop", "hypercorn asgi:app --bind 0.0.0.0:8000 -k uvloop"),
    Row("Starlette", "hypercorn", "single process", "hypercorn asgi:app --bind 0.0.0.0:8000 -w 0"),
    Row("Starlette", "gunicorn", "asgi", COMMANDS["gunicorn with ASGI"]),
    Row(
        "Starlette",
        "gunicorn",
        "uvicorn",
        "gunicorn shop.asgi:app --bind 0.0.0.0:8000 -k uvicorn.workers.UvicornWorker",
    ),
    Row("Starlette", "uvicorn", "no lifespan", f"{_UVICORN} --lifespan off --workers 2"),
    Row("Starlette", "granian", "no lifespan", f"granian asgi:app {_ADDRESS} --interface asginl"),
    Row("Starlette", "hypercorn", "trio", "hypercorn asgi:app --bind 0.0.0.0:8000 -k trio"),
    Row("FastAPI", "fastapi run", "single process", COMMANDS["fastapi run"]),
    Row("FastAPI", "fastapi run", "2 workers", f"{COMMANDS['fastapi run']} --workers 2"),
    Row("FastAPI", "daphne", "single process", COMMANDS["daphne"]),
    Row("Channels", "daphne", "single process", "daphne shop.with_channels:app -b 0.0.0.0 -p 8000"),
    Row("Falcon", "uvicorn", "single process", f"uvicorn shop.with_falcon:app {_ADDRESS}"),
    Row(
        "Litestar",
        "litestar run",
        "single process",
        f"litestar --app shop.with_litestar:app run {_ADDRESS}",
    ),
    # Quart 0.23 exits with 3 to tell its reloader to stop, even if there is no reloader.
    Row(
        "Quart",
        "quart run",
        "single process",
        f"quart --app shop.with_quart run {_ADDRESS}",
        exit_code=3,
    ),
    Row("Quart", "app.run", "single process", "python -m shop.with_quart", exit_code=3),
    Row("Sanic", "sanic", "2 workers", f"sanic shop.with_sanic:app {_ADDRESS} --workers 2"),
    Row("Sanic", "app.run", "1 worker", "python -m shop.with_sanic"),
    Row("Sanic", "uvicorn", "single process", f"uvicorn shop.with_sanic:app {_ADDRESS}"),
    # aiohttp
    Row("aiohttp", "run_app", "single process", COMMANDS["aiohttp"]),
    Row(
        "aiohttp",
        "gunicorn",
        "aiohttp",
        "gunicorn shop.web:app --bind 0.0.0.0:8000 -k aiohttp.GunicornWebWorker",
    ),
    Row(
        "aiohttp",
        "gunicorn",
        "aiohttp with app hook",
        "gunicorn serve_aiohttp:app -c /dev/null -b 0.0.0.0:8000 -w 2 -k aiohttp.GunicornWebWorker",
    ),
    # WSGI
    Row("Flask", "gunicorn", "sync", COMMANDS["gunicorn"]),
    Row("Flask", "gunicorn", "gthread", f"{_GUNICORN} -k gthread --threads 4"),
    Row("Flask", "gunicorn", "gevent", f"{_GUNICORN} -k gevent"),
    Row(
        "Flask",
        "gunicorn",
        "gevent in master",
        f"{_GUNICORN} -k gevent --preload -c python:shop.patched_conf",
    ),
    Row("Flask", "gunicorn", "gevent with WSGI hook", f"{_GUNICORN_WSGI} -k gevent -w 2"),
    Row("Flask", "gunicorn", "preload with WSGI hook", f"{_GUNICORN_WSGI} -k gevent --preload"),
    Row("Flask", "uWSGI", "prefork", COMMANDS["uWSGI"]),
    Row("Flask", "uWSGI", "lazy-apps", f"{COMMANDS['uWSGI']} --lazy-apps"),
    Row("Flask", "uWSGI", "threads", f"{COMMANDS['uWSGI']} --threads 4"),
    Row(
        "Flask",
        "uWSGI",
        "HTTP router",
        f"{_UWSGI_ROUTER} --hook-master-start 'unix_signal:15 gracefully_kill_them_all'",
    ),
    Row("Flask", "uWSGI", "HTTP router without hook", _UWSGI_ROUTER, refusal="--http-socket"),
    Row("Flask", "waitress", "threads", COMMANDS["waitress"]),
    Row("Flask", "gevent", "greenlets", COMMANDS["gevent"]),
    Row("Flask", "flask run", "threads", COMMANDS["flask run"]),
    Row("Flask", "flask run", "reloader", f"{COMMANDS['flask run']} --reload"),
    Row(
        "Django",
        "runserver",
        "no reloader",
        "django-admin runserver 0.0.0.0:8000 --settings shop.django_site --noreload",
    ),
    Row("Flask", "granian", "threads", COMMANDS["granian with WSGI"]),
    Row("Flask", "hypercorn", "threads", COMMANDS["hypercorn with WSGI"]),
    # gRPC
    Row("gRPC", "grpc.aio", "asyncio", COMMANDS["grpc.aio"], GRPC_CALLERS),
    Row("gRPC", "grpc.server", "threads", COMMANDS["grpc.server"], GRPC_CALLERS),
    # Task queues
    Row("Celery", "celery", "prefork", COMMANDS["Celery"], TASKS),
    *(
        Row("Celery", "celery", pool, f"{COMMANDS['Celery']} --pool {pool}", TASKS)
        for pool in ("threads", "solo", "gevent")
    ),
    Row(
        "Celery",
        "celery",
        "eventlet",
        f"{COMMANDS['Celery']} --pool eventlet",
        refusal="does not support eventlet",
    ),
    # Applications that do not import Waypost.
    Row("Starlette", "uvicorn", "automatic hook", f"waypost run orders -- {_PLAIN}"),
    Row("Flask", "gunicorn", "automatic hook", f"waypost run orders -- {_GUNICORN} -c /dev/null"),
    Row("Starlette", "uvicorn", "no hook", f"waypost run orders --no-patch all -- {_PLAIN}"),
]
