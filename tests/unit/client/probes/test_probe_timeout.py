"""A probe times out because of its target, and never because of its process or its distance."""

import asyncio
import socket
import time

import pytest

from tests.support.check_targets import hangs, ok, responds_with, target
from tests.support.tcp import Handler
from tests.virtual.world import stall
from waypost._base.protocol.health_checks import Check
from waypost._client.probes import probe
from waypost._client.probes.dialing import PlainDialer
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.probes.probe_timeout import probe_timeout

pytestmark = pytest.mark.virtual_time


async def run_probe(handler: Handler, timeout_ms: int = 0) -> ProbeResult:
    async with target(handler) as server:
        url = f"http://127.0.0.1:{server.port}/"
        check = Check("c", kind="http", target=url, interval_ms=1_000, timeout_ms=timeout_ms)
        return await probe.Probes(PlainDialer()).probe(check)


def delayed(delay_s: float, handler: Handler) -> Handler:
    async def delayed_handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(delay_s)
        await handler(reader, writer)

    return delayed_handler


@pytest.mark.parametrize(("handler", "status"), [(ok(), "passing"), (hangs, "critical")])
async def test_slow_event_loop_changes_no_result(handler: Handler, status: str) -> None:
    result = asyncio.create_task(run_probe(handler, timeout_ms=1_000))

    while not result.done():
        stall(2)
        await asyncio.sleep(0)

    assert result.result().status == status


async def test_stall_before_a_redirect_is_no_timeout() -> None:
    handlers = [responds_with(b"HTTP/1.1 302 Found\r\nLocation: /b\r\n\r\n"), delayed(0.5, ok())]

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        stall(5)
        await handlers.pop(0)(reader, writer)

    assert (await run_probe(handler, timeout_ms=1_000)).status == "passing"


@pytest.mark.parametrize("pause_s", [0.2, 5])
async def test_pause_does_not_count(pause_s: float) -> None:
    async def pause_and_hang() -> None:
        async with probe_timeout(1) as timer:
            await asyncio.sleep(0.5)
            with timer.paused():
                await asyncio.sleep(pause_s)
            await asyncio.Future()

    began_s = time.monotonic()
    with pytest.raises(TimeoutError):
        await pause_and_hang()

    assert time.monotonic() - began_s == pytest.approx(1 + pause_s, abs=0.02)


@pytest.mark.parametrize(
    ("round_trip_s", "response_s", "timeout_ms", "status", "duration_s"),
    [
        (0.8, 1.5, 0, "passing", 2.3),
        (0.8, None, 0, "critical", 2.6),
        (0.8, None, 1_000, "critical", 1),
        (0, None, 0, "critical", 1),
    ],
)
async def test_only_the_default_timeout_grows_with_the_distance(
    monkeypatch: pytest.MonkeyPatch,
    round_trip_s: float,
    response_s: float | None,
    timeout_ms: int,
    status: str,
    duration_s: float,
) -> None:
    async def open_distant_socket(address: str, port: int) -> socket.socket:
        await asyncio.sleep(round_trip_s)
        return await open_socket(address, port)

    open_socket = probe._open_socket
    monkeypatch.setattr(probe, "_open_socket", open_distant_socket)
    began_s = time.monotonic()

    result = await run_probe(hangs if response_s is None else delayed(response_s, ok()), timeout_ms)

    assert result.status == status
    assert time.monotonic() - began_s == pytest.approx(duration_s, abs=0.05)
