"""An invalid request gets a problem response that names the field and the fix."""

import asyncio
import json
import logging
import math
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.unit.server.api.rest.harness import INSTANCE, RestHarness, check_problem, path_of
from waypost._base.protocol.native.wire import Resolve, Resolved
from waypost._server.api.http_server import validation
from waypost._server.api.rest.errors import error_response
from waypost._server.registry.views.unfiltered import LocalView
from waypost.errors import (
    CorruptData,
    Invalid,
    NoInstance,
    Overloaded,
    ReadOnly,
    Rejected,
    Superseded,
    TimedOut,
    TooStale,
    Unavailable,
    UnknownInstance,
    UnknownService,
    UnknownSession,
    WaypostError,
)

WEB_1 = path_of("web") + "/instances/web-1"


# Errors of the registry


@pytest.mark.parametrize(
    ("error", "status", "retryable"),
    [
        (Invalid("port: x", field="port"), 400, False),
        (NoInstance("x"), 404, False),
        (UnknownService("x"), 404, False),
        (UnknownInstance("x"), 404, False),
        (UnknownSession("x"), 404, False),
        (Rejected("x"), 409, False),
        (Superseded("x"), 409, False),
        (Unavailable("x"), 503, True),
        (Overloaded("x"), 503, True),
        (ReadOnly("x"), 503, True),
        (TooStale("x"), 503, True),
        (TimedOut("x"), 504, True),
        (CorruptData("x"), 500, False),
    ],
    ids=lambda value: type(value).__name__,
)
def test_error_maps_to_status_and_problem_document(
    error: WaypostError, status: int, retryable: bool
) -> None:
    response = error_response(error)
    problem = json.loads(bytes(response.body))

    assert response.status_code == problem["status"] == status
    assert problem["code"] == error.code
    assert problem["detail"] == error.message
    assert problem["retryable"] is retryable
    assert problem.get("field") == getattr(error, "field", None)


@pytest.mark.parametrize("seconds", [0.1, 1.0, 2.5])
def test_overloaded_response_has_retry_after(seconds: float) -> None:
    response = error_response(Overloaded("x", retry_after=seconds))

    assert json.loads(bytes(response.body))["retry_after"] == seconds
    assert int(dict(response.headers)[b"retry-after"]) == math.ceil(seconds)


@pytest.mark.open_registry("It replaces the unfiltered view.")
async def test_internal_error_is_logged_and_hidden_from_client(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalView, "resolve", AsyncMock(side_effect=KeyError("a secret")))
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    logging.getLogger("waypost.api.http").addHandler(handler)
    try:
        problem = await rest.get(path_of("web") + "?zone=a", 500)
    finally:
        logging.getLogger("waypost.api.http").removeHandler(handler)

    assert problem["code"] == "internal"
    assert "secret" not in str(problem)
    (record,) = records
    assert record.exc_info is not None
    assert isinstance(record.exc_info[1], KeyError)


@pytest.mark.open_registry("It replaces the unfiltered view.")
async def test_max_stale_is_passed_to_the_view(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve(_: LocalView, request: Resolve) -> Resolved:
        raise TooStale(f"more than {request.max_stale_ms} ms old")

    monkeypatch.setattr(LocalView, "resolve", resolve)

    assert "1500 ms" in (await rest.get(path_of("web") + "?max_stale=1.5s", 503))["detail"]
    assert "20 ms" in (await rest.get(path_of("web") + "?max_stale=20ms", 503))["detail"]
    assert "-1 ms" in (await rest.get(path_of("web") + "?zone=a", 503))["detail"]


# Paths, methods and parameters


@pytest.mark.parametrize(
    "path",
    ["/nope", "/api/v1", "/api/v1/services/", "/api/v1/services/a/b/c", "/healthz/", "/%2e"],
)
async def test_unknown_path_gets_404(rest: RestHarness, path: str) -> None:
    assert (await rest.get(path, 404))["code"] == "not-found"


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("POST", "/healthz", "GET, HEAD"),
        ("DELETE", path_of("web"), "GET, HEAD"),
        ("GET", WEB_1, "DELETE, PUT"),
        ("PATCH", path_of("team-a/web") + "/instances/a", "DELETE, PUT"),
        ("GET", WEB_1 + "/renew", "POST"),
        ("HEAD", "/api/v1/watch", "GET"),
        ("OPTIONS", "/api/v1/batch", "POST"),
        ("TRACE", "/", "GET, HEAD"),
        ("BREW", "/", "GET, HEAD"),
    ],
)
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_unsupported_method_gets_405_with_allow_header(
    rest: RestHarness, method: str, path: str, allow: str
) -> None:
    response = await rest.request(method, path, 405)

    assert response.headers["allow"] == allow


@pytest.mark.parametrize(
    ("path", "field"),
    [
        (path_of("web%00"), "service"),
        (path_of("%20"), "service"),
        (path_of("web") + "/instances/-a/renew", "id"),
        (path_of("web") + "/instances/a%20b/renew", "id"),
        (path_of("web") + "/instances/" + "a" * 129 + "/renew", "id"),
        (path_of("web") + "?healht=any", "healht"),
        (path_of("web") + "?health=fine", "health"),
        (path_of("web") + "?health=any&health=any", "health"),
        (path_of("web") + "?zone=a&zone=b", "zone"),
        (path_of("web") + "?meta.k=a&meta.k=b", "meta.k"),
        (path_of("web") + "?consistency=strong", "consistency"),
        (path_of("web") + "?max_stale=soon", "max_stale"),
        (path_of("web") + "?max_stale=-1", "max_stale"),
        (path_of("web") + "?max_stale=", "max_stale"),
        (path_of("web") + "?max_stale=1e3", "max_stale"),
        (path_of("web") + "?max_stale=%D9%A1", "max_stale"),
        ("/api/v1/services?x=1", "x"),
        ("/healthz?verbose", "verbose"),
        ("/api/v1/watch?since=-1", "since"),
        ("/api/v1/watch?since=x", "since"),
        ("/api/v1/watch?since=" + "9" * 19, "since"),
        ("/api/v1/watch?service=%0A", "service"),
        (path_of("%zz"), "url"),
        (path_of("web%"), "url"),
        (path_of("web") + "?zone=%f", "url"),
        (path_of("%ff"), "url"),
        (path_of("web") + "?zone=%ff", "url"),
    ],
)
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_invalid_path_or_parameter_names_the_field(
    rest: RestHarness, path: str, field: str
) -> None:
    method = "POST" if path.endswith("/renew") else "GET"
    # httpx2 would repair some of these paths.
    raw = await rest.raw(
        f"{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n".encode()
    )

    head, _, body = raw.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400"), raw
    assert json.loads(body)["field"] == field


@pytest.mark.parametrize("incarnation", ["-1", "x", "1.0", str(1 << 55)])
async def test_invalid_incarnation_names_the_field(rest: RestHarness, incarnation: str) -> None:
    assert (await rest.delete(f"{WEB_1}?incarnation={incarnation}", 400))["field"] == "incarnation"


async def test_invalid_last_event_id_names_the_field(rest: RestHarness) -> None:
    response = await rest.request("GET", "/api/v1/watch", 400, headers={"last-event-id": "a"})

    assert response.json()["field"] == "Last-Event-ID"


# Bodies


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b"", "body"),
        (b"{", "body"),
        (b"[]", "body"),
        (b"null", "body"),
        (b'"host"', "body"),
        (b'{"host":"h","port":1} x', "body"),
        (b'{"host":"h","port":1,}', "body"),
        (b"{'host':'h'}", "body"),
        (b"\xff\xfe{}", "body"),
        (b'{"host":"\xff","port":1}', "body"),
        (b'{"host":"\\ud800","port":1}', "body"),
        (b'{"host":"h","port":NaN}', "body"),
        (b"[" * 100_000, "body"),
        (b'{"host":"h","port":1,"meta":' + b'{"a":' * 40_000, "body"),
        (b"{}", "host"),
        (b'{"host":"h"}', "port"),
        (b'{"host":"h","port":"1"}', "port"),
        (b'{"host":"h","port":1.5}', "port"),
        (b'{"host":"h","port":0}', "port"),
        (b'{"host":"h","port":65536}', "port"),
        (b'{"host":"h","port":1' + b"0" * 400 + b"}", "port"),
        (b'{"host":"","port":1}', "host"),
        (b'{"host":"a b","port":1}', "host"),
        (b'{"host":"h","port":1,"weight":-1}', "weight"),
        (b'{"host":"h","port":1,"weight":1e999}', "weight"),
        (b'{"host":"h","port":1,"zone":null}', "zone"),
        (b'{"host":"h","port":1,"zone":"\\u0000"}', "zone"),
        (b'{"host":"h","port":1,"tags":"a"}', "tags"),
        (b'{"host":"h","port":1,"tags":["a",1]}', "tags[1]"),
        (b'{"host":"h","port":1,"meta":{"a":1}}', "meta[...]"),
        (b'{"host":"h","port":1,"ports":{"a":0}}', "ports"),
        (b'{"host":"h","port":1,"ttl":-1}', "ttl"),
        (b'{"host":"h","port":1,"ttl":-0.0001}', "ttl"),
        (b'{"host":"h","port":1,"ttl":0.0001}', "ttl"),
        (b'{"host":"h","port":1,"ttl":0.4}', "ttl"),
        (b'{"host":"h","port":1,"ttl":86401}', "ttl"),
        (b'{"host":"h","port":1,"ttl":1e300}', "ttl"),
        (b'{"host":"h","port":1,"ttl":"10s"}', "ttl"),
        (b'{"host":"h","port":1,"health":"fine"}', "health"),
        (b'{"host":"h","port":1,"why":"' + b"x" * 513 + b'"}', "why"),
        (b'{"host":"h","port":1,"incarnation":-1}', "incarnation"),
        (b'{"host":"h","port":1,"incarnation":18014398509481985}', "incarnation"),
        (b'{"host":"h","port":1,"incarnation":1' + b"0" * 400 + b"}", "incarnation"),
        (b'{"host":"h","prot":1}', "prot"),
        (b'{"host":"h","port":1,"Ttl":1}', "Ttl"),
        (b'{"host":"h","port":1,"":1}', ""),
    ],
    ids=lambda value: str(value)[:60],
)
async def test_invalid_body_names_the_field_and_changes_nothing(
    rest: RestHarness, body: bytes, field: str
) -> None:
    response = await rest.request("PUT", WEB_1, 400, content=body)

    problem = response.json()
    assert problem["code"] == "invalid"
    assert problem.get("field", "") == field, problem
    assert len(problem["detail"]) < 1000
    await rest.get(path_of("web"), 404)


@pytest.mark.parametrize(
    ("path", "body", "field", "known"),
    [
        (WEB_1, {**INSTANCE, "prot": 1}, "prot", {"port", "ttl", "meta"}),
        (WEB_1 + "/health", {"health": "passing", "state": 1}, "state", {"health", "why"}),
        (WEB_1 + "/drain", {"timeout": 1}, "timeout", {"deadline"}),
        ("/api/v1/batch", {"commands": []}, "commands", {"items"}),
    ],
)
async def test_unknown_field_error_lists_the_valid_fields(
    rest: RestHarness, path: str, body: object, field: str, known: set[str]
) -> None:
    method = "PUT" if path == WEB_1 else "POST"

    problem = (await rest.request(method, path, 400, json=body)).json()

    assert problem["field"] == field
    listed = problem["detail"].partition("valid fields are: ")[2].partition(".")[0].split(", ")
    assert known <= set(listed)
    assert field.rpartition(".")[2] not in listed


@pytest.mark.parametrize(
    ("items", "field"),
    [
        ([{"op": "remove", "service": "a", "id": "b"}], "items[0].op"),
        ([{"service": "a", "id": "b"}], "items[0].op"),
        ([{"op": "renew", "service": "a"}], "items[0].id"),
        ([{"op": "renew", "service": "", "id": "b"}], "items[0].service"),
        (
            [{"op": "deregister", "service": "a", "id": "b", "incarnation": -1}],
            "items[0].incarnation",
        ),
        ([{"op": "set_health", "service": "a", "id": "b", "health": 1}], "items[0].health"),
        ([{"op": "set_health", "service": "a", "id": "", "health": "passing"}], "items[0].id"),
        ([1], "items[0]"),
        ({}, "items"),
    ],
)
async def test_invalid_batch_item_names_the_field(
    rest: RestHarness, items: object, field: str
) -> None:
    assert (await rest.post("/api/v1/batch", {"items": items}, 400))["field"] == field


@pytest.mark.parametrize("deadline", [-1, 301, 1e300])
async def test_drain_deadline_out_of_range_gets_400(rest: RestHarness, deadline: float) -> None:
    problem = await rest.post(WEB_1 + "/drain", {"deadline": deadline}, 400)

    assert problem["field"] == "deadline"


# Size limits and slow clients


@pytest.mark.parametrize("has_length", [True, False])
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_oversized_body_gets_413_with_or_without_length(
    rest: RestHarness, has_length: bool
) -> None:
    async def chunks() -> Any:
        for _ in range(40):
            yield b" " * 65_536

    content = b" " * (validation.BODY_BYTES_MAX + 1) if has_length else chunks()
    response = await rest.request("PUT", WEB_1, 413, content=content)

    assert response.json()["field"] == "body"
    assert await rest.get("/healthz") == {"status": "alive"}


async def test_body_at_the_size_limit_is_accepted(rest: RestHarness) -> None:
    content = json.dumps(INSTANCE).encode().ljust(validation.BODY_BYTES_MAX)

    await rest.request("PUT", WEB_1, 201, content=content)


async def test_oversized_url_gets_414(rest: RestHarness) -> None:
    await rest.get(path_of("web") + "?tag=" + "a" * 8000, 404)

    assert (await rest.get(path_of("web") + "?tag=" + "a" * 8192, 414))["field"] == "url"
    assert (await rest.get("/" + "a" * 8192, 414))["field"] == "url"


@pytest.mark.parametrize("size", [33_000, 60_000])
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_oversized_headers_get_431(rest: RestHarness, size: int) -> None:
    response = await rest.request("GET", "/healthz", 431, headers={"x": "a" * size})

    assert response.json()["field"] == "headers"


@pytest.mark.slow
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_endless_headers_close_the_connection(rest: RestHarness) -> None:
    reader, writer = await asyncio.open_connection(rest.host, rest.port)
    writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n")
    sent = 0
    try:
        while not reader.at_eof() and sent < 10 << 20:
            writer.write(b"x-%d: %b\r\n" % (sent, b"a" * 1000))
            sent += 1000
            await writer.drain()
            await asyncio.sleep(0)
    except ConnectionError:
        pass
    finally:
        writer.close()

    assert sent < 5 << 20
    assert await rest.get("/healthz") == {"status": "alive"}


async def test_incomplete_body_gets_408(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "BODY_TIMEOUT_S", 0.2)
    head = f"PUT {WEB_1} HTTP/1.1\r\nhost: x\r\ncontent-length: 40\r\n\r\n"

    raw = await rest.raw(head.encode() + b'{"host": "h"')

    assert raw.startswith(b"HTTP/1.1 408"), raw
    assert b"incomplete after 0.2 s. Only 12 bytes" in raw
    await rest.get(path_of("web"), 404)


@pytest.mark.slow
async def test_slow_senders_do_not_block_other_clients(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "BODY_TIMEOUT_S", 3_600)
    writers: list[asyncio.StreamWriter] = []
    for _ in range(100):
        _, writer = await asyncio.open_connection(rest.host, rest.port)
        writer.write(f"PUT {WEB_1} HTTP/1.1\r\nhost: x\r\ncontent-length: 40\r\n\r\n{{".encode())
        writers.append(writer)

    await rest.register("web", "other")
    assert len((await rest.get(path_of("web")))["instances"]) == 1

    for writer in writers:
        writer.close()


async def test_disconnect_during_body_registers_nothing(rest: RestHarness) -> None:
    _, writer = await asyncio.open_connection(rest.host, rest.port)
    writer.write(f"PUT {WEB_1} HTTP/1.1\r\nhost: x\r\ncontent-length: 40\r\n\r\n{{".encode())
    await writer.drain()
    writer.transport.abort()

    await rest.get(path_of("web"), 404)


@pytest.mark.parametrize(
    "request_",
    [
        b"GARBAGE\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ],
)
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_non_http_input_closes_the_connection(rest: RestHarness, request_: bytes) -> None:
    raw = await rest.raw(request_ + b"\r\n" * 2)

    assert raw == b"" or raw.startswith(b"HTTP/1.1 400")
    assert await rest.get("/healthz") == {"status": "alive"}


# Cross-origin requests


async def test_cross_origin_write_gets_403(rest: RestHarness) -> None:
    await rest.register("web", "web-1")

    for origin in ("https://evil.example", f"http://{rest.host}:1", "null"):
        response = await rest.request("POST", WEB_1 + "/renew", 403, headers={"origin": origin})
        assert response.json()["code"] == "cross-site"
    own = f"http://{rest.host}:{rest.port}"
    await rest.request("POST", WEB_1 + "/renew", 200, headers={"origin": own})
    await rest.request("GET", path_of("web"), 200, headers={"origin": "https://evil.example"})


async def test_problem_document_has_the_standard_fields(rest: RestHarness) -> None:
    response = await rest.client.request("GET", "/nope")

    check_problem(response)
    assert set(response.json()) == {"type", "title", "status", "detail", "code", "retryable"}
