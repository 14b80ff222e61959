"""``waypost run`` and ``waypost.instrument`` give real servers their hooks."""

import asyncio
import os
import signal
from pathlib import Path

import grpc
import pytest

import waypost
from tests.gate import sample
from tests.interop.deploy.plain_servers import GUNICORN, INSTRUMENT, RUN, served
from tests.support.downloads import python_with
from tests.support.ports import free_port
from tests.support.waiting import wait_until

WAYS = {
    "command": (RUN, ""),
    "function": ("", INSTRUMENT),
    "lazy": (f"env PYTHON_LAZY_IMPORTS=all {RUN}", ""),
}
SERVERS = {
    "uvicorn": "uvicorn plain_apps:asgi --port PORT",
    "uvicorn-workers": "uvicorn plain_apps:asgi --port PORT --workers 2 --lifespan off",
    "uvicorn-reload": "uvicorn plain_apps:asgi --port PORT --reload",
    "gunicorn": f"{GUNICORN}:wsgi",
    "gunicorn-preload": f"{GUNICORN}:wsgi --preload --threads 2 -w 2",
    "gunicorn-gevent": f"{GUNICORN}:wsgi -k gevent",
    "gunicorn-asgi": f"{GUNICORN}:asgi -k asgi",
    "gunicorn-uvicorn": f"{GUNICORN}:asgi -k uvicorn.workers.UvicornWorker",
    "gunicorn-no-lifespan": f"{GUNICORN}:asgi -k plain_apps.NoLifespan",
    "gunicorn-aiohttp": f"{GUNICORN}:aiohttp -k aiohttp.GunicornWebWorker",
    "granian": "granian plain_apps:asgi --port PORT --interface asgi",
    "granian-wsgi": "granian plain_apps:wsgi --port PORT --interface wsgi",
    "hypercorn": "hypercorn plain_apps:asgi -b 127.0.0.1:PORT",
    "hypercorn-wsgi": "hypercorn plain_apps:wsgi -b 127.0.0.1:PORT",
    "hypercorn-trio": "hypercorn plain_apps:asgi -b 127.0.0.1:PORT -k trio",
    "hypercorn-script": "python -m plain_apps hypercorn",
    "waitress": "waitress-serve --listen 127.0.0.1:PORT plain_apps:wsgi",
    "daphne": "daphne --port PORT plain_apps:asgi",
    "aiohttp": "python -m plain_apps aiohttp",
    "grpcio": "python -m plain_apps grpc",
    "grpcio-aio": "python -m plain_apps grpc_aio",
    "Flask": "flask --app plain_apps:flask run --port PORT",
    "Flask-reload": "flask --app plain_apps:flask run --port PORT --reload",
    "Django-reload": "django-admin runserver PORT --settings plain_apps",
}


@pytest.mark.parametrize("way", sample(WAYS, {"command"}, "Each way installs the same hooks."))
@pytest.mark.parametrize("name", SERVERS)
async def test_server_registers_reports_and_drains(name: str, way: str, tmp_path: Path) -> None:
    prefix, setup = WAYS[way]
    async with served(f"{prefix} {SERVERS[name]}", tmp_path, setup) as server:
        assert [(each.port, each.version) for each in server.instances] == [(server.port, "1")]
        await wait_until(server.is_ready, "the server is ready")
        if "grpc" in name:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
                await channel.unary_unary("/Orders/Echo")(b"")
        else:
            await server.get()
        await wait_until(lambda: server.reports.total().requests, "the request is reported")
        async with (
            waypost.connect(server.reports.address) as client,
            client.watch("orders") as watch,
        ):
            await watch.take()
            await server.stop()
            assert (await anext(watch)).record.health == "draining"

        assert server.reports.total().requests <= 1
        assert server.process.err.count("It found") == 1
        assert "cannot instrument" not in server.process.err


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("way", ["command", "function"])
@pytest.mark.parametrize("name", ["granian", "granian-wsgi"])
async def test_granian_3_gets_its_hook(
    name: str, way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Granian 3.0.0 has moved the functions that wrap the application."""
    python = await asyncio.to_thread(python_with, "granian==3.0.0")
    (packages,) = Path(python).parents[1].glob("lib/*/site-packages")
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)

    await test_server_registers_reports_and_drains(name, way, tmp_path)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("name", ["gunicorn-uvicorn", "gunicorn-no-lifespan"])
async def test_worker_sends_its_last_report(name: str, tmp_path: Path) -> None:
    async with served(f"{RUN} {SERVERS[name]}", tmp_path) as server:
        await server.get()
        await server.stop()

        assert (await server.reports.take()).requests == 1


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_reloader_keeps_the_instance(tmp_path: Path) -> None:
    def is_reloaded() -> bool:
        if "reloading" not in server.process.err:  # The reloader may not be watching yet.
            (tmp_path / "plain_apps.py").touch()
        return [each.version for each in server.instances] == ["2"]

    (tmp_path / "VERSION").write_text("1")
    setup = "os.environ['WAYPOST_VERSION'] = open('VERSION').read()"
    async with served(f"{RUN} {SERVERS['Django-reload']}", tmp_path, setup) as server:
        (tmp_path / "VERSION").write_text("2")
        await wait_until(is_reloaded, "the server has restarted")

        assert server.process.err.count("Waypost registered") == 1


async def test_celery_worker_is_registered(tmp_path: Path) -> None:
    async with served(f"{RUN} python -m plain_apps celery", tmp_path) as server:
        assert [each.tags for each in server.instances] == [("celery",)]
        await server.stop()


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_celery_worker_is_registered_with_lazy_imports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    await test_celery_worker_is_registered(tmp_path)


async def test_spawned_workers_inherit_the_call(tmp_path: Path) -> None:
    async with served("python -m plain_apps spawned", tmp_path) as server:
        assert [each.version for each in server.instances] == ["1"]


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("name", ["uvicorn", "gunicorn", "gunicorn-preload", "gunicorn-uvicorn"])
async def test_own_hook_takes_precedence(name: str, tmp_path: Path) -> None:
    kind = "asgi" if "uvicorn" in name else "wsgi"
    setup = f"import waypost; {kind} = waypost.{kind}.registered({kind}, 'orders', version='2')"
    async with served(f"{RUN}tag a -- {SERVERS[name]}", tmp_path, setup) as server:
        await wait_until(server.is_ready, "the server is ready")
        await server.get()
        assert [(each.version, each.tags) for each in server.instances] == [("2", ("a",))]
        await server.stop()

        assert (await server.reports.take()).requests == 1
        assert server.process.err.count("Waypost registered") == 1


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_first_of_several_servers_is_registered(tmp_path: Path) -> None:
    first = free_port()
    line = f"{RUN} python -m plain_apps several {first} {free_port()} {free_port()}"
    async with served(line, tmp_path) as server:
        await wait_until(lambda: "Choose one with --port" in server.process.err, "it warns")

        assert [(each.port, each.meta["protocol"]) for each in server.instances] == [
            (first, "grpc")
        ]


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_port_selects_a_server(tmp_path: Path) -> None:
    line = f"{RUN}port PORT -- python -m plain_apps several {free_port()} {free_port()} PORT"
    async with served(line, tmp_path) as server:
        await wait_until(server.is_ready, "the server is ready")

        assert [each.port for each in server.instances] == [server.port]
        assert "It found uvicorn" in server.process.err


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize(
    ("config", "setup"),
    [
        ("when_ready = waypost.gunicorn.registered('orders', version=V)", ""),
        ("waypost.instrument('orders', version=V)", ""),
        ("waypost.instrument('orders'); raw_env = ['WAYPOST_VERSION=' + V]", ""),
        ("", "waypost.instrument('orders', version=V)"),
    ],
    ids=["hook", "function", "variable", "worker"],
)
@pytest.mark.parametrize("prefix", ["", RUN], ids=["alone", "command"])
async def test_reload_updates_the_version(
    prefix: str, config: str, setup: str, tmp_path: Path
) -> None:
    start = "import waypost; V = open('VERSION').read()\n"
    (tmp_path / "gunicorn.conf.py").write_text(start + config)
    (tmp_path / "VERSION").write_text("1")
    async with served(f"{prefix} {SERVERS['gunicorn']}", tmp_path, start + setup) as server:
        assert [each.version for each in server.instances] == ["1"]
        (tmp_path / "VERSION").write_text("2")
        server.process.send_signal(signal.SIGHUP)

        await wait_until(lambda: [each.version for each in server.instances] == ["2"], "it is new")
        await wait_until(server.is_ready, "the server is ready")
