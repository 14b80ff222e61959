"""``waypost run`` gives every program the same lifecycle, on a secured registry."""

import asyncio
import os
import shlex
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import httpx
import psutil
import pytest

from tests.support.hooks import readiness_at
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.routing.readiness import REASONS
from waypost.model import Record

UVICORN = "uvicorn lifecycle_app:asgi --port {port}"
PROGRAMS = {
    "uvicorn": UVICORN,
    "gunicorn": "gunicorn lifecycle_app:wsgi --bind 127.0.0.1:{port} --workers 2",
    "thread": "python lifecycle_app.py",
    "waitress": "waitress-serve --listen 127.0.0.1:{port} lifecycle_app:wsgi",
    "shell": f"sh -c 'export PYTHONPATH=.; {UVICORN}; exit $?'",
    "uv": f"uv run --no-project --offline --python {sys.executable} {UVICORN}",
    "node": "node lifecycle_app.js",
}
PUBLISHED_HOST = "127.0.0.2"


class Machine(NamedTuple):
    node: LocalServer
    directory: Path
    env: dict[str, str]
    port: int
    ready_port: int

    @property
    def records(self) -> list[Record]:
        return list((self.node.node.catalog.service("orders") or {}).values())

    async def readiness(self) -> int:
        return (await readiness_at(self.ready_port))[0]

    async def is_ready(self) -> bool:
        return await self.readiness() == 200

    @contextmanager
    def run(self, program: str, options: str = "") -> Iterator[Process]:
        line = f"waypost run orders --ready-port {self.ready_port} {options} -- {PROGRAMS[program]}"
        command = shlex.split(line.format(port=self.port))
        with Process(command, own_group=True, env=self.env, cwd=self.directory) as process:
            try:
                yield process
            finally:
                print(process)


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    for file in Path(__file__).parent.glob("lifecycle_app.*"):
        shutil.copy(file, tmp_path)
    (tmp_path / "start").touch()
    async with running_server(secured_config(tmp_path / "node")) as node:
        env = os.environ | {
            "WAYPOST": connection_string_for(node, await allow(node, "orders")),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PORT": str(port := free_port()),
        }
        yield Machine(node, tmp_path, env, port, free_port())


@asynccontextmanager
async def published(port: int) -> AsyncIterator[int]:
    """Forward a port of another address to a port of the program."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(4096):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

    async with await asyncio.start_server(forward, PUBLISHED_HOST, outer := free_port()):
        yield outer


def processes_of(command: Process) -> list[psutil.Process]:
    (supervisor,) = psutil.Process(command.pid).children()
    return supervisor.children(recursive=True)


@pytest.mark.parametrize("program", PROGRAMS)
async def test_every_program_has_the_same_lifecycle(program: str, machine: Machine) -> None:
    start, holding = machine.directory / "start", machine.directory / "holding"
    start.unlink()
    with machine.run(program) as command:
        await wait_until(machine.readiness, "the readiness port responds")
        assert await readiness_at(machine.ready_port) == (503, REASONS["unregistered"])
        start.touch()
        await wait_until(machine.is_ready, "the program is ready")
        assert [each.instance.port for each in machine.records] == [machine.port]

        processes_of(command)[0].kill()
        await wait_until(lambda: not command.is_running, "the command has ended")
        assert (command.wait().code, machine.records) == (-signal.SIGKILL, [])
        assert "Deregistered, because the program was killed" in command.err
        assert ("It found" in command.err) == (program != "node")

    machine.env["WAYPOST_INSTANCE_HOST"] = PUBLISHED_HOST
    async with (
        published(machine.port) as port,
        httpx.AsyncClient(base_url=f"http://{PUBLISHED_HOST}:{port}", timeout=TIMEOUT_S) as client,
    ):
        with machine.run(program, f"--port {port}") as command:
            await wait_until(machine.is_ready, "the program is ready")
            (record,) = machine.records
            assert (record.instance.host, record.instance.port) == (PUBLISHED_HOST, port)

            held = asyncio.create_task(client.post("/hold"))
            await wait_until(holding.exists, "the request has arrived")
            await client.get("/")  # This leaves an idle connection.
            command.send_signal(signal.SIGTERM)
            await wait_until(lambda: "Waiting up to" in command.err, "the stop waits")
            assert (machine.records[0].health, await machine.readiness()) == ("draining", 503)
            holding.unlink()
            assert (await held).text == "ok"
            await wait_until(lambda: not command.is_running, "the command has ended")
            assert not machine.records
            assert "may be cut" not in command.err


@pytest.mark.parametrize("program", ["thread", "node"])
@pytest.mark.parametrize(("options", "limit_s"), [("", 7), ("--drain 10s", 10)])
async def test_stream_gets_seven_seconds_or_the_chosen_drain(
    program: str, options: str, limit_s: float, machine: Machine
) -> None:
    url, loop = f"http://127.0.0.1:{machine.port}/events", asyncio.get_running_loop()
    with machine.run(program, options) as command:
        await wait_until(machine.is_ready, "the program is ready")
        async with httpx.AsyncClient() as client, client.stream("GET", url) as response:
            began_s = loop.time()
            command.send_signal(signal.SIGTERM)
            with pytest.raises(httpx.TransportError):
                await response.aread()

        assert limit_s <= loop.time() - began_s < 20


@pytest.mark.parametrize("program", ["uvicorn", "gunicorn"])
async def test_frozen_program_falls_silent(program: str, machine: Machine) -> None:
    with machine.run(program, "--ttl 3") as command:
        await wait_until(machine.is_ready, "the program is ready")
        for process in processes_of(command):
            process.suspend()
        await wait_until(lambda: machine.records[0].suspect, "the instance is silent")
        assert await machine.readiness() == 503

        for process in processes_of(command):
            process.resume()
        await wait_until(lambda: not machine.records[0].suspect, "the instance is heard")
        assert await machine.is_ready()


async def test_workers_do_not_connect_to_the_registry(machine: Machine) -> None:
    with machine.run("gunicorn") as command:
        await wait_until(machine.is_ready, "the program is ready")

        sockets = [each for one in processes_of(command) for each in one.net_connections("tcp")]
        assert {each.laddr.port for each in sockets} == {machine.port}


async def test_stop_waits_for_an_upload_that_the_server_buffers(machine: Machine) -> None:
    """Waitress 3.0.2 calls the application only after it has the whole body."""

    async def body() -> AsyncIterator[bytes]:
        yield b"data"
        command.send_signal(signal.SIGTERM)
        while command.is_running and "Waiting up to" not in command.err:
            yield b"data"
            await asyncio.sleep(0.1)

    with machine.run("waitress") as command:
        await wait_until(machine.is_ready, "the program is ready")
        async with httpx.AsyncClient() as client:
            assert (
                await client.post(f"http://127.0.0.1:{machine.port}", content=body())
            ).text == "ok"
