"""Tests with real llama.cpp servers under ``waypost run``, called through the OpenAI SDK."""

import asyncio
import os
import shlex
import shutil
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import openai
import pytest
from openai.types.chat import ChatCompletionChunk

import waypost
from tests.interop.deploy.fleet import Fleet, empty_fleet, fleet
from tests.interop.deploy.llama import server_command, write_model
from tests.support.waiting import wait_until

PROGRAM = shutil.which("llama-server")
pytestmark = [
    pytest.mark.outside_gate("It needs llama-server."),
    pytest.mark.skipif(not PROGRAM, reason="needs llama-server (see design/testing.md)"),
]
KEY = "secret"
Stream = openai.AsyncStream[ChatCompletionChunk]


def wrapped_server(model: Path) -> str:
    """Return a replica's command. The replica uses its port as the model name in responses."""
    wrapper = "waypost run orders --port 8000 --load-from /metrics --drain 100s"
    server = [str(PROGRAM), *server_command(model, 8000)[1:], "--alias", "8000"]
    return f"env LLAMA_API_KEY={KEY} {wrapper} -- {shlex.join(server)} --log-disable"


@asynccontextmanager
async def sdk(replicas: Fleet) -> AsyncIterator[openai.AsyncOpenAI]:
    transport = waypost.httpx2.AsyncTransport(waypost.Balancer(replicas.client))
    async with openai.AsyncOpenAI(
        base_url="http://orders/v1",
        api_key=KEY,
        max_retries=0,
        http_client=httpx2.AsyncClient(transport=transport),
    ) as client:
        yield client


async def begin(client: openai.AsyncOpenAI, tokens: int) -> tuple[int, Stream]:
    """Start a streamed response. Return the port of its replica, and the chunks with text."""
    stream = await client.chat.completions.create(
        model="tiny", messages=[{"role": "user", "content": "Hi"}], max_tokens=tokens, stream=True
    )
    return int((await anext(stream)).model), stream


async def text_of(stream: Stream) -> str:
    return "".join([chunk.choices[0].delta.content or "" async for chunk in stream])


async def complete(client: openai.AsyncOpenAI) -> int:
    """Stream a short response, check that it is whole, and return the port of its replica."""
    port, stream = await begin(client, 20)
    assert await text_of(stream) == "a" * 20
    return port


def server_pid(replicas: Fleet, port: int) -> int:
    pid = replicas.processes[port].pid
    for _ in ("supervisor", "server"):
        pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
    return pid


async def restart_during_a_response(replicas: Fleet, client: openai.AsyncOpenAI, port: int) -> None:
    while (started := await begin(client, 1500))[0] != port:
        await started[1].close()
    # The tiny model is too fast to outlast a drain, so suspend it, as a long prompt would.
    pid, waits = server_pid(replicas, port), replicas.log.count("Waiting up to")
    os.kill(pid, signal.SIGSTOP)
    try:
        stopping = asyncio.create_task(replicas.stop(port))
        await wait_until(lambda: replicas.log.count("Waiting up to") > waits)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert await text_of(started[1]) == "a" * 1500
    await stopping
    await replicas.start(port)


async def test_rolling_restart_cuts_no_response(tmp_path: Path) -> None:
    command = wrapped_server(write_model(tmp_path / "tiny.gguf"))
    async with fleet(command) as replicas, sdk(replicas) as client:
        is_done = asyncio.Event()

        async def call_until_done() -> None:
            while not is_done.is_set():
                await complete(client)
                await asyncio.sleep(0.1)  # This paces the load.

        async with asyncio.TaskGroup() as tasks:
            for _ in range(2):
                tasks.create_task(call_until_done())
            for port in replicas.ports:
                await restart_during_a_response(replicas, client, port)
            is_done.set()

        assert "may be cut" not in replicas.log


async def test_saturated_replica_receives_less_than_its_share(tmp_path: Path) -> None:
    command = wrapped_server(write_model(tmp_path / "tiny.gguf"))
    async with fleet(command) as replicas, sdk(replicas) as client:
        saturated = replicas.ports[0]
        (endpoint,) = (
            each
            for each in replicas.client.service("orders")._live.pool.endpoints
            if each.instance.port == saturated
        )
        async with openai.AsyncOpenAI(
            base_url=f"http://127.0.0.1:{saturated}/v1", api_key=KEY, max_retries=0
        ) as other:
            queue = [asyncio.create_task(begin(other, 8000)) for _ in range(12)]
            await wait_until(lambda: endpoint.load_weight < 0.5)
            calls: list[asyncio.Task[int]] = []
            for _ in range(60):
                calls.append(asyncio.create_task(complete(client)))
                await asyncio.wait(calls[-1:], timeout=0.2)
            for request in queue:
                request.cancel()
            await asyncio.gather(*queue, return_exceptions=True)

        served = Counter(await asyncio.gather(*calls))
        assert served[saturated] < 60 / 3, served


async def test_server_is_not_registered_while_it_loads_its_model(tmp_path: Path) -> None:
    os.mkfifo(model := tmp_path / "tiny.gguf")  # Opening it blocks.
    async with empty_fleet(wrapped_server(model), 1) as replicas:
        replicas.spawn(port := replicas.ports[0])
        try:
            await wait_until(lambda: "once it has loaded its model" in replicas.log)
            assert not replicas.records
        finally:
            os.kill(server_pid(replicas, port), signal.SIGKILL)
