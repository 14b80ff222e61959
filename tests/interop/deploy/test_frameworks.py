"""Start applications with their frameworks' own servers. The support matrix restarts them."""

import asyncio

import pytest

import waypost
from tests.interop.deploy.fleet import COMMANDS, empty_fleet, fleet
from tests.support.callers import caller
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate(
    "It starts a real server for each case. The gate has a sample."
)

AIOHTTP_WORKER = "gunicorn shop.web:app --bind 127.0.0.1:8000 -k aiohttp.GunicornWebWorker"
SERVERS = {
    "fastapi": COMMANDS["fastapi run"],
    "sanic": "python -m shop.with_sanic",
    "lifespan off": "uvicorn asgi:app --port 8000 --lifespan off",
    "trio": "hypercorn asgi:app --bind 127.0.0.1:8000 -k trio",
    "aiohttp": COMMANDS["aiohttp"],
    "aiohttp worker": AIOHTTP_WORKER,
}


@pytest.mark.parametrize("server", SERVERS)
async def test_server_reports_load_and_is_drained(server: str) -> None:
    async with fleet(SERVERS[server], 2) as replicas, caller("aiohttp") as call:
        endpoint, _ = replicas.client.service("orders")._live.pool.endpoints
        port = endpoint.instance.port

        async def has_lower_weight() -> bool:
            for each in replicas.ports:  # Failures count only if another instance succeeds.
                await call("GET", f"http://127.0.0.1:{each}/")
            return endpoint.load_weight != 1

        (replicas.folder / f"failing-{port}").touch()
        await wait_until(has_lower_weight)

        async with replicas.client.watch("orders") as watch:
            await watch.take()
            await replicas.stop(port)
            assert (await anext(watch)).record.health == "draining"


@pytest.mark.parametrize(
    "command",
    [
        COMMANDS["daphne"],
        "hypercorn main:app --bind 127.0.0.1:8000 --graceful-timeout 0",
        "gunicorn main:app -c /dev/null --bind 127.0.0.1:8000 -k asgi",
        "python -m shop.with_app_runner",
    ],
    ids=["daphne", "hypercorn", "gunicorn", "no handler"],
)
async def test_running_request_finishes_before_the_server_stops(command: str) -> None:
    async with (
        fleet(command, 1) as replicas,
        caller("aiohttp", waypost.Balancer(replicas.client)) as call,
    ):
        (port,) = replicas.ports
        post = asyncio.ensure_future(call("POST", "http://orders/?takes=3"))
        await wait_until((replicas.folder / f"served-{port}").exists)
        await replicas.stop(port)

        assert (await post).status == 200


async def test_application_that_is_hooked_repeatedly_has_one_instance_per_name() -> None:
    async with (
        fleet("hypercorn shop.two_names:app --bind 127.0.0.1:8000 -w 0", 1) as replicas,
        replicas.client.watch("orders") as orders,
        replicas.client.watch("billing") as billing,
    ):
        await wait_until(lambda: replicas.client.service("billing").instances)
        await replicas.stop(replicas.ports[0])

        for watch in (orders, billing):
            assert [(await anext(watch)).kind for _ in range(3)] == ["up", "changed", "down"]


async def test_gunicorn_hook_and_application_hook_accept_each_others_calls() -> None:
    async with empty_fleet("gunicorn billing:app --bind 127.0.0.1:8000", 1) as servers:
        (servers.folder / "billing.py").write_text(
            "import shop.wsgi, waypost\napp = waypost.wsgi.registered(shop.wsgi.app, 'billing')"
        )
        await servers.start(*servers.ports)
        await wait_until(lambda: servers.client.service("billing").instances)

        async with caller("httpx", waypost.Balancer(servers.client)) as call:
            for name in ("orders", "billing"):
                assert (await call("GET", f"http://{name}/")).status == 200


async def test_instance_is_critical_only_while_all_event_loops_are_blocked() -> None:
    async with fleet("uvicorn shop.blocking:app --port 8000 --workers 2", 1) as replicas:
        await wait_until(lambda: len(list(replicas.folder.glob("serves-*"))) == 2)
        flags = [
            each.with_name(f"blocks{each.name[6:]}") for each in replicas.folder.glob("serves-*")
        ]

        for recovering in flags:
            for flag in flags:
                flag.touch()
            await wait_until(lambda: [each.health for each in replicas.records] == ["critical"])
            recovering.unlink()
            await wait_until(lambda: replicas.serving)


async def test_gunicorn_registers_the_socket_that_other_machines_can_reach() -> None:
    async with fleet("gunicorn shop.wsgi:app -b 127.0.0.1:0 -b 0.0.0.0:8000", 1) as replicas:
        assert replicas.serving == replicas.ports
