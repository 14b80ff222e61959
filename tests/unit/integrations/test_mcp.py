"""Tests for MCP's Host checks and follow-up requests. tests/interop/deploy runs real replicas."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import httpx2
import pytest
from aiohttp import test_utils, web

import waypost
from waypost._protocol.mcp_a2a.mcp_messages import (
    DISCOVER,
    DISCOVER_HEADERS,
    SESSION_HEADER,
    EventParser,
)
from waypost.integrations._inbound.mcp_server import OwnHosts

URL = "http://tools/mcp"


@asynccontextmanager
async def client_of(
    respond: Callable[[web.Request], web.Response],
) -> AsyncIterator[httpx2.AsyncClient]:
    async def handle(request: web.Request) -> web.Response:
        response = respond(request)
        response.headers["replica"] = str(request.get_extra_info("sockname")[1])
        return response

    async with test_utils.RawTestServer(handle) as a, test_utils.RawTestServer(handle) as b:
        replicas = f"static:tools=127.0.0.1:{a.port},127.0.0.1:{b.port}"
        transport = waypost.mcp.AsyncTransport(waypost.Balancer(replicas, policy="round_robin"))
        async with httpx2.AsyncClient(transport=transport, timeout=60) as client:
            yield client


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("sent", "follow_up"),
    [
        (
            {"result": {"requestState": "s"}},
            {"method": "prompts/get", "params": {"requestState": "s"}},
        ),
        ({"result": {"taskId": "t"}}, {"method": "tasks/update", "params": {"taskId": "t"}}),
        (
            {"result": {"task": {"taskId": "t"}}},
            {"method": "tasks/result", "params": {"taskId": "t"}},
        ),
        ({"result": {"nextCursor": "c"}}, {"method": "tools/list", "params": {"cursor": "c"}}),
        ({"result": {}}, {"method": "notifications/cancelled", "params": {"requestId": 1}}),
        ({"id": 7, "method": "elicitation/create"}, {"id": 7, "result": {}}),
    ],
)
async def test_follow_up_goes_to_the_same_replica(
    sent: object, follow_up: object, is_stream: bool
) -> None:
    def respond(_: web.Request) -> web.Response:
        if is_stream:
            return web.Response(
                text=f"data: {json.dumps(sent)}\r\n\r\n", content_type="text/event-stream"
            )
        return web.json_response(sent)

    async with client_of(respond) as client:
        responses = [await client.post(URL, json={"id": 1, "method": "prompts/get"})]
        responses += [await client.post(URL, json=follow_up) for _ in range(2)]

    assert len({response.headers["replica"] for response in responses}) == 1


async def test_marked_and_unmarked_requests_share_a_session() -> None:
    async with client_of(lambda _: web.json_response({}, headers={SESSION_HEADER: "s"})) as client:
        with waypost.lane("absent"):
            responses = [await client.post(URL, json={"id": 1, "method": "initialize"})]
        for lane in "", "absent", "":
            with waypost.lane(lane):
                responses.append(await client.post(URL, json={}, headers={SESSION_HEADER: "s"}))

    assert len({response.headers["replica"] for response in responses}) == 1


async def test_stream_resumes_on_its_replica_until_id_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost.integrations._outbound.mcp_affinity.HANDLES_MAX", 1)

    def respond(request: web.Request) -> web.Response:
        text = "id: old\ndata:\n\nid: new\ndata:\n\n" if request.method == "POST" else ""
        return web.Response(text=text, content_type="text/event-stream")

    async def resume(event_id: str) -> set[str]:
        headers = {"last-event-id": event_id}
        return {(await client.get(URL, headers=headers)).headers["replica"] for _ in range(4)}

    async with client_of(respond) as client:
        first = await client.post(URL, json={"id": 1, "method": "ping"})

        assert await resume("new") == {first.headers["replica"]}
        assert len(await resume("old")) == 2


async def test_overloaded_server_gets_no_retries_and_no_more_tool_listings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost.integrations.mcp.RELIST_S", 0)
    listings, status = list[bool](), 503

    def respond(request: web.Request) -> web.Response:
        listings.append(request.headers.get("mcp-method") == "tools/list")
        return web.Response(status=status)

    call = {"id": 1, "method": "tools/call", "params": {"name": "search"}}
    async with client_of(respond) as client:
        for message in [call, {"id": 2, "method": "resources/list"}] * 2:
            await client.post(URL, json=message)
        assert listings == [True, True] + [False] * 4

        status = 200
        for _ in range(2):
            await client.post(URL, json=call)
        assert listings[6:] == [False, True, False]


async def test_json_rpc_error_is_not_a_failure_of_the_replica() -> None:
    error = {"error": {"code": -32603, "message": "No such file"}}
    async with client_of(lambda _: web.json_response(error, status=500)) as client:
        with waypost.explain() as reports:
            assert (await client.post(URL, json={"method": "resources/read"})).json() == error

    assert [attempt.error for attempt in reports[0].attempts] == [""]


@pytest.mark.parametrize("status", [421, 403])
async def test_client_falls_back_to_localhost_as_host(status: int) -> None:
    def respond(request: web.Request) -> web.Response:
        if request.url.host != "localhost":
            return web.Response(status=status, text="Invalid Host header")
        return web.Response(status=307, headers={"location": f"http://{request.host}/mcp/"})

    async with client_of(respond) as client:
        assert (await client.post(URL, json={})).headers["location"] == f"{URL}/"


def test_events_are_parsed_across_chunks() -> None:
    parser, stream = EventParser(), b": ping\r\nid: 1\r\ndata: {\r\ndata:}\r\n\r\n"

    assert [event for byte in stream for event in parser.feed(bytes([byte]))] == [("1", b"{\n}")]


async def test_hook_admits_only_own_hosts_without_foreign_origin() -> None:
    from mcp.server import MCPServer

    server = MCPServer("tools", log_level="ERROR")
    app = OwnHosts(server.streamable_http_app(stateless_http=True), "team/tools", "pod.invalid")
    expected = {
        ("10.0.0.5:8000", ""): 200,
        ("[fd00::5]:8000", ""): 200,
        ("tools.service.team.ns.waypost", ""): 200,
        ("pod.invalid:8000", ""): 200,
        ("evil.invalid:8000", ""): 421,
        ("10.0.0.5.evil.invalid", ""): 421,
        ("10.0.0.5:8000", "http://evil.invalid"): 421,
    }
    async with (
        server.session_manager.run(),
        httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as client,
    ):
        for (host, origin), status in [*expected.items()] * 2:
            headers = DISCOVER_HEADERS | {"host": host} | ({"origin": origin} if origin else {})
            response = await client.post(URL, content=DISCOVER, headers=headers)
            assert response.status_code == status, (host, origin)
