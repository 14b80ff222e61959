"""Run the application servers in docs/how-to/deploy-services.md as real processes."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

import waypost
from tests.interop.deploy.fleet import (
    COMMANDS,
    FILES,
    PROGRAMS,
    START_TIMEOUT_S,
    empty_fleet,
    fleet,
)
from tests.interop.deploy.trials import restarts_and_faults, traffic
from tests.support.callers import caller
from tests.support.replicas import certified
from tests.unit.integrations.replicas import until

UNIT = FILES["orders.service"].replace("/srv/orders/.venv/bin", str(PROGRAMS))
STARTS = {
    "systemd": re.findall("ExecStart=(.*)", UNIT)[0],
    "container": shlex.join(json.loads(re.findall("CMD (.*)", FILES["Dockerfile"])[0])),
    "Kubernetes": shlex.join(json.loads(re.findall("command: (.*)", FILES["orders.yaml"])[0])),
    "both hooks": "gunicorn wsgi:app --bind 127.0.0.1:8000 --preload --threads 2",
    "every process": COMMANDS["hypercorn"],
}


@pytest.mark.parametrize("server", ["gunicorn", "grpc.aio"])
async def test_no_idempotent_call_fails_when_a_replica_or_the_registry_fails(server: str) -> None:
    # The trials' default rate needs a whole core. On a shared core, calls would queue until they
    # time out, regardless of the faults.
    await restarts_and_faults(server, 0, fault_s=1.3, away_s=0.3, per_s=50)


@pytest.mark.parametrize("where", STARTS)
async def test_a_server_is_drained_while_it_still_answers(where: str) -> None:
    async with fleet(STARTS[where], 1) as there, caller("aiohttp") as call:
        (port,) = there.ports
        process = there.processes[port]
        (os.killpg if where == "every process" else os.kill)(process.pid, signal.SIGTERM)
        await until(lambda: not there.serving)

        assert [each.health for each in there.records] == ["draining"]
        assert (await call("GET", f"http://127.0.0.1:{port}/")).status == 200
        await until(lambda: process.poll() is not None and not there.records)


@pytest.mark.parametrize(
    ("server", "options"),
    [
        ("uvicorn", ""),
        ("granian", "--respawn-interval 2"),
        ("gunicorn", ""),
        ("gunicorn", "--workers 1 --max-requests 20"),
    ],
)
async def test_the_instance_stays_as_it_is_while_workers_are_replaced(
    server: str, options: str
) -> None:
    async with (
        fleet(f"{COMMANDS[server]} {options}", 1) as there,
        there.client.watch("orders") as watch,
    ):
        (first,) = await watch.take()
        async with traffic(there, ("aiohttp",), 30) as calls:
            master = there.processes[there.ports[0]]
            old = _workers_of(master.pid)
            if "max-requests" not in options:
                master.send_signal(signal.SIGHUP)
            await until(lambda: not old & _workers_of(master.pid))
            await calls.more(10)
        await there.stop(there.ports[0])

        assert old
        assert not calls.failed["GET"]
        async for change in watch:
            assert (change.kind, change.record.instance) == ("changed", first.record.instance)
            assert not change.record.suspect
            if change.record.health == "draining":
                break
        assert (await anext(watch)).kind == "down"
        await watch.ready()
        assert not watch._queue.taken


def _workers_of(pid: int) -> set[int]:
    lines = subprocess.getoutput(f"ps -ww -o pid=,args= --ppid {pid}").splitlines()
    return {int(line.split()[0]) for line in lines if "resource_tracker" not in line}


async def test_the_instance_outlives_workers_that_are_killed() -> None:
    async with fleet(COMMANDS["uvicorn"], 1) as there:
        (first,) = there.records
        for pid in _workers_of(there.processes[there.ports[0]].pid):
            os.kill(pid, signal.SIGKILL)
        await until(lambda: there.serving and there.records[0].session != first.session)

        assert [each.instance for each in there.records] == [first.instance]


async def test_django_is_found_by_tls_on_any_port_beside_another(tmp_path: Path) -> None:
    ca, own = certified("orders", tmp_path)
    async with (
        empty_fleet(f"uvicorn shop.site:app --port 0 --ssl-certfile {own}", 1) as there,
        caller("aiohttp", waypost.Balancer(there.client), ca=str(ca)) as call,
    ):
        there.spawn(there.ports[0])
        await until(lambda: there.serving, START_TIMEOUT_S)
        assert await call("GET", "https://orders/") == (200, "django")
        assert there.records[0].instance.meta == {"scheme": "https"}


@pytest.mark.parametrize("server", ["granian", "gunicorn"])
async def test_a_consumer_knows_of_a_failing_instance_that_it_never_called(server: str) -> None:
    async with fleet(COMMANDS[server], 2) as there, caller("aiohttp") as call:
        endpoint, _ = there.client.service("orders")._live.pool.endpoints
        (there.folder / f"failing-{endpoint.instance.port}").touch()
        async with asyncio.timeout(20):
            while endpoint.load_weight > 0.1:
                for port in there.ports:  # Failures count only if another instance succeeds.
                    await call("GET", f"http://127.0.0.1:{port}/")


async def test_a_model_server_with_a_queue_is_lighter() -> None:
    command = "waypost register orders --port 8000 --load-from /8000 -- python -m http.server 8000"
    async with fleet(command, 2) as there:
        for port, waiting in zip(there.ports, (0, 40), strict=True):
            (there.folder / str(port)).write_text(
                f'vllm:num_requests_waiting{{a="b"}} {waiting}.0\n'
            )
        by_port = {
            each.instance.port: each for each in there.client.service("orders")._live.pool.endpoints
        }

        await until(lambda: by_port[there.ports[1]].load_weight < 0.5)
        assert by_port[there.ports[0]].load_weight == 1


async def test_a_celery_worker_is_one_instance_with_its_queues() -> None:
    async with fleet(COMMANDS["Celery"], 1) as there:
        assert [each.instance.tags for each in there.records] == [("celery",)]
        await there.stop(there.ports[0])
        assert not there.records


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_finds_no_fault_in_the_unit(tmp_path: Path) -> None:
    (unit := tmp_path / "orders.service").write_text(UNIT)

    assert subprocess.getstatusoutput(f"systemd-analyze verify {unit}") == (0, "")


def test_the_manifest_fits_the_schema_of_kubernetes(tmp_path: Path) -> None:
    (manifest := tmp_path / "orders.yaml").write_text(FILES["orders.yaml"])

    subprocess.run([PROGRAMS / "kubernetes-validate", "--strict", manifest], check=True)


@pytest.mark.parametrize(
    "command",
    ["gunicorn shop.green:app --bind 127.0.0.1:8000 -k gevent", "flask -A shop.green run -p 8000"],
)
async def test_flask_serves_and_calls_under_gevent_and_under_its_own_server(command: str) -> None:
    async with (
        fleet(command, 1) as there,
        caller("aiohttp", waypost.Balancer(there.client)) as call,
    ):
        assert set(await asyncio.gather(*(call("GET", "http://orders/") for _ in range(10)))) == {
            (200, "no loop")
        }
        async with asyncio.timeout(15):
            await there.stop(there.ports[0])


async def test_requests_that_wait_for_a_busy_worker_are_answered_before_it_stops() -> None:
    async with (
        fleet(f"{COMMANDS['gunicorn']} --workers 1", 1) as there,
        caller("aiohttp", waypost.Balancer(there.client)) as call,
    ):
        posts = [asyncio.ensure_future(call("POST", "http://orders/?takes=0.2")) for _ in range(9)]
        await asyncio.wait(posts, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(there.stop(there.ports[0]), *posts)
