"""The outcomes that the ASGI and WSGI middleware count."""

import asyncio
import io
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from wsgiref.util import FileWrapper

import pytest

from tests.support.hooks import hook_with
from waypost._client.lifecycle.load_meter import LoadMeter, MeasuredRequest
from waypost._client.lifecycle.middleware import MeasuredAsgi, MeasuredWsgi


def counts(meter: LoadMeter) -> tuple[int, int, bool]:
    """Return the numbers of successes and failures, and whether a request is open."""
    report = meter.take()
    return meter.completed, meter.failed, bool(report and report.open)


def call_wsgi(meter: LoadMeter, body: Any, status: int = 200, wrapper: Any = FileWrapper) -> Any:
    def app(_: Any, start_response: Any) -> Any:
        start_response(f"{status} Reason", [])
        return body

    return MeasuredWsgi(app, hook_with(meter))({"wsgi.file_wrapper": wrapper}, lambda *_: None)


@pytest.mark.parametrize(
    ("status", "completed", "failed"), [(200, 1, 0), (404, 0, 0), (429, 0, 1), (500, 0, 1)]
)
def test_only_a_success_counts_as_completed(status: int, completed: int, failed: int) -> None:
    call_wsgi(meter := LoadMeter(), [b""], status)

    assert counts(meter) == (completed, failed, False)


def test_wsgi_request_lasts_until_its_body_breaks() -> None:
    def body() -> Iterator[bytes]:
        yield b"a"
        raise ValueError

    chunks = iter(call_wsgi(meter := LoadMeter(), body()))
    next(chunks)
    assert counts(meter) == (1, 0, True)
    with pytest.raises(ValueError):
        next(chunks)
    assert counts(meter) == (1, 1, False)


def test_closing_a_wsgi_body_early_is_not_a_failure() -> None:
    call_wsgi(meter := LoadMeter(), body := io.BytesIO(b"a")).close()

    assert body.closed
    assert counts(meter) == (1, 0, False)


@pytest.mark.parametrize("wrapper", [FileWrapper, lambda file: file])
def test_wsgi_file_reaches_the_server_unwrapped(wrapper: Any) -> None:
    body = wrapper(io.BytesIO())

    assert call_wsgi(LoadMeter(), body, wrapper=wrapper) is body


@pytest.mark.parametrize(
    ("ending", "failed"),
    [("complete", 0), ("disconnect", 0), ("reset", 0), ("cancel", 0), ("raise", 1), ("return", 1)],
)
async def test_asgi_request_lasts_until_its_body_ends(ending: str, failed: int) -> None:
    meter, during = LoadMeter(), list[object]()

    async def app(_: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "more_body": True})
        during.append(counts(meter))
        if ending in ("complete", "reset"):
            await send({"type": "http.response.body", "more_body": ending == "reset"})
        elif ending == "disconnect":
            await receive()
        elif ending != "return":
            raise asyncio.CancelledError if ending == "cancel" else OSError

    async def receive() -> Any:
        return {"type": "http.disconnect"}

    async def send(_: Any) -> None:
        if during and ending == "reset":
            raise ConnectionResetError

    with suppress(OSError, asyncio.CancelledError):
        await MeasuredAsgi(app, hook_with(meter))({"type": "http", "path": "/"}, receive, send)

    assert during == [(1, 0, True)]
    assert counts(meter) == (1, failed, False)


def test_open_streams_add_no_response_time_and_little_load() -> None:
    meter = LoadMeter()
    for _ in range(100):
        request = MeasuredRequest(meter, "call", "GET", "/")
        request.respond("")
        request.note_chunk()
    meter.take()
    report = meter.take()

    assert report is not None
    assert report.open_s == 0
    assert 1 < report.open < 5


def test_response_streams_from_its_headers_and_a_websocket_is_not_in_flight() -> None:
    request = MeasuredRequest(meter := LoadMeter(), "call", "GET", "/")
    assert [each.stream_s for each in meter.in_flight()] == [None]
    request.respond("")
    assert meter.in_flight()[0].stream_s is not None
    request.note_upgrade()
    assert not meter.in_flight()
    request.end()
    assert not meter.websockets
