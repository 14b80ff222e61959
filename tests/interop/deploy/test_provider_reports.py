"""Real servers report what they serve, and their reports alone decide a rollout."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest
from websockets.asyncio.client import connect

from tests.gate import sample
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.provider_reports import ProviderReports, provider_reports
from tests.support.waiting import TIMEOUT_S, wait_until

APPS = "tests.interop.deploy.reported_apps"
SERVERS = {
    "uvicorn": f"uvicorn --factory {APPS}:asgi --port PORT",
    "uvicorn-workers": f"uvicorn --factory {APPS}:asgi --port PORT --workers 2 --http h11",
    "hypercorn": f"hypercorn {APPS}:asgi() -b 127.0.0.1:PORT",
    "gunicorn": f"gunicorn {APPS}:plain_wsgi -b 127.0.0.1:PORT -w 2 -c CONFIG",
    "gunicorn-recycled": f"gunicorn {APPS}:plain_wsgi -b 127.0.0.1:PORT --max-requests 3 -c CONFIG",
    "gunicorn-gevent": f"gunicorn {APPS}:wsgi() -b 127.0.0.1:PORT -k gevent",
    "uwsgi": f"uwsgi --http-socket 127.0.0.1:PORT -M -p 2 -T -i -H {sys.prefix} -w {APPS}:wsgi()",
    "waitress": f"python -m {APPS} waitress PORT",
    "aiohttp": f"python -m {APPS} aiohttp PORT",
    "sanic": f"python -m {APPS} sanic PORT",
}


@asynccontextmanager
async def served(
    server: str, directory: Path
) -> AsyncIterator[tuple[ProviderReports, Process, httpx.AsyncClient]]:
    port, config = free_port(), directory / "config.py"
    config.write_text(
        'import waypost\nwhen_ready = waypost.gunicorn.registered("orders", version="1")'
    )
    line = SERVERS[server].replace("PORT", str(port)).replace("CONFIG", str(config))
    program, *arguments = line.split()
    async with (
        provider_reports(native_port=free_port()) as reports,  # One test restarts it.
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", headers={"connection": "close"}, timeout=TIMEOUT_S
        ) as client,
    ):
        env = os.environ | {"WAYPOST": reports.address}
        command = [Path(sys.executable).with_name(program), *arguments]
        with Process(command, own_group=True, env=env, cwd=ROOT) as process:
            await reports.wait_registered()
            yield reports, process, client


@pytest.mark.parametrize(
    "server", sample(SERVERS, {"uwsgi"}, "The gate has their reports under 'waypost run'.")
)
async def test_server_reports_every_outcome(server: str, tmp_path: Path) -> None:
    async def give_up_on(path: str) -> None:
        before = process.err.count("waiting")
        call = asyncio.create_task(client.get(path))
        await wait_until(lambda: process.err.count("waiting") > before, "the handler is running")
        call.cancel()

    async with served(server, tmp_path) as (reports, process, client):
        await client.get("/healthz")
        await client.get("/500", headers={"user-agent": "kube-probe/1.33"})
        await asyncio.gather(*map(client.get, ["/200", "/404", "/503"] * 4))
        await wait_until(lambda: reports.total().requests >= 12, "all workers have reported")
        assert {row.version for row in reports.rows} == {"1"}
        counts = await reports.take()
        assert (counts.requests, counts.errors, sum(counts.latency.values())) == (12, 4, 8)
        assert counts.statuses == {"404": 4, "503": 4}

        for path in ("/raise", "/broken"):
            with suppress(httpx.TransportError):
                await client.get(path)
            assert (await reports.take()).statuses in ({"exception": 1}, {"500": 1})

        async with client.stream("GET", "/endless") as response:
            assert response.status_code == 200
        assert (await reports.take()).statuses == {}

        await give_up_on("/slow")
        assert (await reports.take()).statuses == {"canceled": 1}


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn", "uwsgi", "aiohttp", "sanic"])
async def test_hook_works_with_lazy_imports(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    async with served(server, tmp_path) as (reports, process, client):
        await client.get("/200")
        await wait_until(lambda: reports.total().requests, "the request is reported")
        assert "cannot instrument" not in process.err


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("server", ["uvicorn", "hypercorn", "sanic"])
async def test_server_reports_how_a_websocket_ends(server: str, tmp_path: Path) -> None:
    async with served(server, tmp_path) as (reports, _, client):
        for ending, errors in (("1000", 0), ("1012", 0), ("1011", 1), ("raise", 1), ("", 0)):
            async with connect(f"ws://127.0.0.1:{client.base_url.port}/ws/") as socket:
                if ending:
                    await socket.send(ending)
                    await socket.wait_closed()

            counts = await reports.take()
            assert (counts.requests, counts.errors) == (1, errors), ending


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn"])
async def test_hanging_request_is_overdue(server: str, tmp_path: Path) -> None:
    async with served(server, tmp_path) as (reports, _, client):
        call = asyncio.create_task(client.get("/hang"))
        await wait_until(lambda: reports.total().overdue, "the request is overdue")
        call.cancel()

        assert (reports.total().overdue, reports.total().requests) == (1, 0)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_server_serves_and_reports_again_after_an_outage(tmp_path: Path) -> None:
    async with served("uvicorn", tmp_path) as (reports, process, client):
        await reports.server.stop()
        for _ in range(100):
            assert (await client.get("/200")).status_code == 200
        async with provider_reports(native_port=int(reports.address.rpartition(":")[2])) as later:
            await later.wait_registered()
            await client.get("/503")
            await wait_until(lambda: later.total().errors, "the failure is reported")

            assert "Traceback" not in process.err
