"""Run the application servers in docs/integrations/hooks.md as real processes."""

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
from tests.gate import sample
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
from tests.support.deploys import GUIDE
from tests.support.replicas import certified
from tests.support.waiting import wait_until

UNIT = FILES["orders.service"].replace("/srv/orders/.venv/bin", str(PROGRAMS))
STARTS = {
    "systemd": re.findall("ExecStart=(.*)", UNIT)[0],
    "container": shlex.join(json.loads(re.findall("CMD (.*)", FILES["Dockerfile"])[0])),
    "no workers": "hypercorn asgi:app --bind 0.0.0.0:8000 --workers 0",
    "both hooks": "gunicorn wsgi:app --bind 127.0.0.1:8000 --preload --threads 2",
    "every process": COMMANDS["hypercorn"],
}


@pytest.mark.parametrize(
    "server", sample(["gunicorn", "grpc.aio"], {"gunicorn"}, "Each case runs under load for long.")
)
async def test_faults_fail_no_idempotent_call(server: str) -> None:
    # The trials' default rate needs a whole core. On a shared core, calls would queue until they
    # time out, regardless of the faults.
    await restarts_and_faults(server, 0, fault_s=1.3, away_s=0.3, per_s=50)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("where", STARTS)
async def test_server_responds_while_it_drains(where: str) -> None:
    async with fleet(STARTS[where], 1) as replicas, caller("aiohttp") as call:
        (port,) = replicas.ports
        process = replicas.processes[port]
        other = await replicas.client.register("orders", port=7)  # The last instance does not wait.
        (os.killpg if where == "every process" else os.kill)(process.pid, signal.SIGTERM)
        await wait_until(lambda: replicas.serving == [7])

        assert {each.health for each in replicas.records} == {"draining", "passing"}
        assert (await call("GET", f"http://127.0.0.1:{port}/")).status == 200
        await other.leave()
        await wait_until(lambda: process.poll() is not None and not replicas.records)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize(
    ("server", "options"),
    [
        # uvicorn 1.0 abandons the restart if a new worker needs over 5 s, as on a busy machine.
        ("uvicorn", "--timeout-worker-healthcheck 60"),
        ("granian", "--respawn-interval 2"),
        ("gunicorn", ""),
        ("gunicorn", "--workers 1 --max-requests 20"),
    ],
)
async def test_replacing_workers_does_not_change_the_instance(server: str, options: str) -> None:
    async with (
        fleet(f"{COMMANDS[server]} {options}", 1) as replicas,
        replicas.client.watch("orders") as watch,
    ):
        (first,) = await watch.take()
        async with traffic(replicas, ("aiohttp",), 30) as calls:
            master = replicas.processes[replicas.ports[0]]
            old = _workers_of(master.pid)
            if "max-requests" not in options:
                master.send_signal(signal.SIGHUP)
            await wait_until(lambda: not old & _workers_of(master.pid))
            await calls.more(10)
        await replicas.stop(replicas.ports[0])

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


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_instance_outlives_killed_workers() -> None:
    async with fleet(COMMANDS["uvicorn"], 1) as replicas:
        (first,) = replicas.records
        for pid in _workers_of(replicas.processes[replicas.ports[0]].pid):
            os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: replicas.serving and replicas.records[0].session != first.session)

        assert [each.instance for each in replicas.records] == [first.instance]


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_django_registers_its_tls_port_among_several(tmp_path: Path) -> None:
    ca, own = certified("orders", tmp_path)
    async with (
        empty_fleet(f"uvicorn shop.site:app --port 0 --ssl-certfile {own}", 1) as replicas,
        caller("aiohttp", waypost.Balancer(replicas.client), ca=str(ca)) as call,
    ):
        replicas.spawn(replicas.ports[0])
        await wait_until(lambda: replicas.serving, timeout_s=START_TIMEOUT_S)
        assert await call("GET", "https://orders/") == (200, "django")
        assert replicas.records[0].instance.meta == {"scheme": "https"}


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize("server", ["granian", "gunicorn"])
async def test_load_report_warns_of_a_failing_instance(server: str) -> None:
    async with fleet(COMMANDS[server], 2) as replicas, caller("aiohttp") as call:
        endpoint, _ = replicas.client.service("orders")._live.pool.endpoints
        (replicas.folder / f"failing-{endpoint.instance.port}").touch()

        async def has_low_weight() -> bool:
            for port in replicas.ports:  # Failures count only if another instance succeeds.
                await call("GET", f"http://127.0.0.1:{port}/")
            return endpoint.load_weight <= 0.1

        await wait_until(has_low_weight)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_model_server_with_a_queue_gets_less_weight() -> None:
    command = "waypost run orders --port 8000 --load-from /8000 -- python -m http.server 8000"
    async with fleet(command, 2) as replicas:
        for port, waiting in zip(replicas.ports, (0, 40), strict=True):
            (replicas.folder / str(port)).write_text(
                f'vllm:num_requests_waiting{{a="b"}} {waiting}.0\n'
            )
        by_port = {
            each.instance.port: each
            for each in replicas.client.service("orders")._live.pool.endpoints
        }

        await wait_until(lambda: by_port[replicas.ports[1]].load_weight < 0.5)
        assert by_port[replicas.ports[0]].load_weight == 1


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_celery_worker_registers_its_queues_as_tags() -> None:
    async with fleet(COMMANDS["Celery"], 1) as replicas:
        assert [each.instance.tags for each in replicas.records] == [("celery",)]
        await replicas.stop(replicas.ports[0])
        assert not replicas.records


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_documented_systemd_unit_is_valid(tmp_path: Path) -> None:
    (unit := tmp_path / "orders.service").write_text(UNIT)

    assert subprocess.getstatusoutput(f"systemd-analyze verify {unit}") == (0, "")


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
def test_documented_kubernetes_manifest_is_valid(tmp_path: Path) -> None:
    (manifest := tmp_path / "orders.yaml").write_text(GUIDE.files["orders.yaml"])

    subprocess.run([PROGRAMS / "kubernetes-validate", "--strict", manifest], check=True)


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
@pytest.mark.parametrize(
    "command",
    ["gunicorn shop.green:app --bind 127.0.0.1:8000 -k gevent", "flask -A shop.green run -p 8000"],
)
async def test_flask_calls_by_name_without_a_running_loop(command: str) -> None:
    async with (
        fleet(command, 1) as replicas,
        caller("aiohttp", waypost.Balancer(replicas.client)) as call,
    ):
        assert set(await asyncio.gather(*(call("GET", "http://orders/") for _ in range(10)))) == {
            (200, "no loop")
        }
        await replicas.stop(replicas.ports[0])


@pytest.mark.outside_gate("It starts a real server for each case. The gate has a sample.")
async def test_queued_requests_finish_before_the_worker_stops() -> None:
    async with (
        fleet(f"{COMMANDS['gunicorn']} --workers 1", 1) as replicas,
        caller("aiohttp", waypost.Balancer(replicas.client)) as call,
    ):
        posts = [asyncio.ensure_future(call("POST", "http://orders/?takes=0.2")) for _ in range(9)]
        await asyncio.wait(posts, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(replicas.stop(replicas.ports[0]), *posts)
