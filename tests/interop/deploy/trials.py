"""Run rolling restarts and inject faults under real client traffic, for a configurable length.

python -m tests.interop.deploy.trials [--restarts 100] [--away 60] [SERVER ...]
"""

import argparse
import asyncio
import itertools
import logging
import signal
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager

import waypost
from tests.interop.deploy.fleet import COMMANDS, Fleet, fleet
from tests.support.callers import CALLERS, Call, Response, caller
from tests.support.waiting import wait_until

SERVERS = ("uvicorn", "granian", "gunicorn", "hypercorn", "grpc.aio")
GRPC_CALLERS = ("grpc", "grpc.aio")


class Traffic:
    """Makes calls at a steady rate, without waiting for responses. A fifth are POSTs."""

    def __init__(self) -> None:
        self.failed: dict[str, list[str]] = {"GET": [], "POST": []}
        self.responses: list[str] = []
        self.is_over = False

    async def run(self, calls: dict[str, Call], per_s: float) -> None:
        due = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for number, name in enumerate(itertools.cycle(calls)):
                if self.is_over:
                    return
                tasks.create_task(self._one(name, calls[name], number))
                due = max(due + 1 / per_s, time.monotonic() - 0.5)
                await asyncio.sleep(due - time.monotonic())

    async def _one(self, name: str, call: Call, number: int) -> None:
        method, body = ("GET", None) if number % 5 else ("POST", b"%d" % number)
        try:
            response = await call(method, "http://orders/", body)
            assert response.status == 200, response
            self.responses.append(response.text)
        except Exception as error:
            self.failed[method].append(f"{name}: {error!r} {getattr(error, '__notes__', '')}")

    async def more(self, count: int) -> None:
        enough = len(self.responses) + count
        await wait_until(lambda: len(self.responses) >= enough)


@asynccontextmanager
async def traffic(replicas: Fleet, names: tuple[str, ...], per_s: float) -> AsyncIterator[Traffic]:
    async with AsyncExitStack() as stack:
        calls: dict[str, Call] = {}
        # Each library has its own client, so each must detect every fault.
        for name in names:
            if name == "celery":
                calls[name] = await stack.enter_async_context(_task_sender(replicas))
                continue
            client = await stack.enter_async_context(
                waypost.connect(replicas.address, cache_dir=None)
            )
            balancer = waypost.Balancer(client, idempotent=["/shop/GET"])
            make = _grpc_caller if "grpc" in name else caller
            calls[name] = await stack.enter_async_context(make(name, balancer))
        calls_made = Traffic()
        task = asyncio.create_task(calls_made.run(calls, per_s))
        try:
            await calls_made.more(20)
            yield calls_made
        finally:
            calls_made.is_over = True
            await task


@asynccontextmanager
async def _grpc_caller(name: str, balancer: waypost.Balancer) -> AsyncIterator[Call]:
    async def call(method: str, _: str, body: bytes | None) -> Response:
        if name == "grpc.aio":
            text = await aio.unary_unary(f"/shop/{method}")(body or b"", timeout=20)
        else:
            text = await asyncio.wrap_future(
                threads.submit(blocking.unary_unary(f"/shop/{method}"), body or b"", 20)
            )
        return Response(200, text.decode())

    with waypost.grpc.channel("orders", balancer) as blocking, ThreadPoolExecutor(64) as threads:
        async with waypost.grpc.aio.channel("orders", balancer) as aio:
            yield call


@asynccontextmanager
async def _task_sender(replicas: Fleet) -> AsyncIterator[Call]:
    from celery import Celery

    async def call(*_: object) -> Response:
        order = f"task-{next(numbers)}"
        await asyncio.to_thread(app.send_task, "buy", [order])
        await wait_until(lambda: f"{order}\n" in posts.read_text())
        return Response(200, order)

    numbers = itertools.count()
    (posts := replicas.folder / "posts").touch()
    with Celery(broker=replicas.environment["CELERY_BROKER_URL"]) as app:
        yield call


async def restarts_and_faults(
    server: str, restarts: int, fault_s: float, away_s: float, per_s: float = 200
) -> str:
    names = GRPC_CALLERS if server == "grpc.aio" else CALLERS
    async with fleet(COMMANDS[server]) as replicas:
        began = time.monotonic()
        async with traffic(replicas, names, per_s) as calls:
            for number in range(restarts):
                port = replicas.ports[number % 3]
                await replicas.stop(port)
                await replicas.start(port)
                assert sorted(replicas.serving) == sorted(replicas.ports)
                if number % 20 == 19:
                    print(f"{server}: {number + 1} restarts", flush=True)
            assert calls.failed == {"GET": [], "POST": []}, calls.failed
            await _faults(replicas, fault_s, away_s)
        assert not calls.failed["GET"], calls.failed["GET"][:10]
        assert not replicas.posted_twice()
    count, seconds = len(calls.responses), time.monotonic() - began
    failed = len(calls.failed["POST"])
    return f"{count:,} responses in {seconds:.0f} s; the faults failed {failed} POSTs"


async def _faults(replicas: Fleet, fault_s: float, away_s: float) -> None:
    """Kill, pause and fail one replica each, and then stop the registry."""
    killed, hung, failing = replicas.ports
    replicas.kill(killed)
    await replicas.start(killed)
    replicas.signal_all(hung, signal.SIGSTOP)
    await asyncio.sleep(fault_s)
    replicas.signal_all(hung, signal.SIGCONT)
    (flag := replicas.folder / f"failing-{failing}").touch()
    await asyncio.sleep(fault_s)
    flag.unlink()
    replicas.kill(replicas.registry_port)
    await asyncio.sleep(away_s)
    replicas.spawn(replicas.registry_port)
    await wait_until(lambda: replicas.client.service("orders").source == "follower")
    await asyncio.sleep(min(away_s, fault_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers", nargs="*", default=SERVERS, help=", ".join(SERVERS))
    parser.add_argument("--restarts", type=int, default=100)
    parser.add_argument("--away", type=float, default=60, help="seconds without the registry")
    options = parser.parse_args()
    logging.getLogger("waypost").setLevel(logging.ERROR)
    for server in options.servers:
        trial = restarts_and_faults(server, options.restarts, 12, options.away)
        print(
            f"{server}: no idempotent call failed, no other ran twice: {asyncio.run(trial)}",
            flush=True,
        )


if __name__ == "__main__":
    main()
