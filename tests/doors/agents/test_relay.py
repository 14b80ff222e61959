"""Calls through the door, with replicas that fail at a chosen moment."""

import asyncio

import pytest
from tests.adapters.replicas import until
from tests.doors.agents.scripted import (
    CLOCK,
    STREAM,
    Scene,
    Scripted,
    answer,
    call_of,
    chunk,
    staged,
)

PROGRESS = b'data: {"method":"notifications/progress"}\r\n\r\n'


async def first_to_be_called(
    there: Scene, moment: str, writes: bytes = b"", *, dies: bool = True
) -> list[Scripted]:
    """Add two replicas, of which the first to reach a moment stops there; the list then has it."""
    stopped: list[Scripted] = []

    async def stop(writer: asyncio.StreamWriter) -> None:
        writer.write(writes)
        for each in there.replicas:
            setattr(each, moment, None)
            if writer in each.writers:
                stopped.append(each)
        if dies:
            stopped[0].kill()

    for _ in range(2):
        setattr(await there.add(), moment, stop)
    return stopped


def runs(there: Scene) -> int:
    return sum(len(each.requests) for each in there.replicas)


@staged
async def test_any_call_moves_that_its_replica_had_not_received(there: Scene) -> None:
    stopped = await first_to_be_called(there, "before_body")

    assert (await there.post(CLOCK, call_of("buy"))).json()["port"] != stopped[0].port
    assert runs(there) == 1


@pytest.mark.parametrize(
    "begun",
    [
        b"",
        answer("half")[:-2],
        STREAM.replace(b"transfer-", b"x-"),
        STREAM + chunk(b": ping\n\ndata: {"),
    ],
)
@pytest.mark.parametrize(
    ("body", "moves"),
    [
        (call_of("look"), True),
        (call_of("set"), True),
        ({"id": 7, "method": "resources/read"}, True),
        (call_of("buy"), False),
        ({"id": 7, "method": "money/get"}, False),
    ],
)
@staged
async def test_a_call_in_flight_moves_only_if_it_is_a_read_or_its_tool_allows_it(
    there: Scene, body: object, moves: bool, begun: bytes
) -> None:
    await first_to_be_called(there, "instead", begun)

    answered = await there.post(CLOCK, body, 200 if moves else 502)

    assert runs(there) == 1 + moves
    assert ("port" if moves else "may have run") in answered.text


@staged
async def test_events_are_passed_on_as_they_come_and_a_loss_ends_them_with_an_error(
    there: Scene,
) -> None:
    stopped = await first_to_be_called(
        there, "instead", STREAM + chunk(PROGRESS + b"da"), dies=False
    )

    async with there.client.stream("POST", CLOCK, json=call_of("look")) as answered:
        parts = answered.aiter_bytes()
        assert await anext(parts) == PROGRESS
        stopped[0].kill()
        rest = b"".join([part async for part in parts])

    assert rest.startswith(b'event: message\ndata: {"jsonrpc":"2.0","id":7,"error"')
    assert runs(there) == 1


@staged
async def test_a_harmless_call_leaves_a_silent_replica_once_that_has_gone(there: Scene) -> None:
    stopped = await first_to_be_called(there, "instead", dies=False)
    calling = asyncio.create_task(there.post(CLOCK, call_of("look")))
    await until(lambda: stopped)
    await there.remove(stopped[0])

    assert (await calling).json()["port"] != stopped[0].port


@staged
async def test_a_subscription_ends_with_its_replica_and_with_its_client(there: Scene) -> None:
    async def stay(writer: asyncio.StreamWriter) -> None:
        writer.write(STREAM)

    replica = await there.add()
    replica.instead = stay
    async with there.client.stream("GET", CLOCK):
        assert replica.writers
    await until(lambda: not replica.writers)
    async with there.client.stream("GET", CLOCK) as answered:
        await there.remove(replica)
        assert await answered.aread() == b""


@staged
async def test_a_session_stays_with_its_replica_while_that_drains_and_ends_with_it(
    there: Scene,
) -> None:
    replicas = {each.port: each for each in [await there.add() for _ in range(3)]}
    greeted = await there.post(CLOCK, {"id": 1, "method": "initialize"})
    own = replicas[greeted.json()["port"]]
    session = {"mcp-session-id": greeted.headers["mcp-session-id"]}
    await there.post(f"{own.path}/drain", {"deadline": 0})
    await there.add(version="2.0.0")

    for _ in range(5):
        await there.post(CLOCK, call_of("buy"), headers=session)
    assert [each["mcp-session-id"] for each in own.requests[1:]] == [f"s.{own.port}"] * 5
    own.kill()
    for headers in (session, {"mcp-session-id": "unknown"}):
        assert (await there.post(CLOCK, call_of("look"), 404, headers=headers)).json()["id"] == 7
    assert runs(there) == 6


@staged
async def test_a_replica_that_refuses_a_call_is_unlisted_before_its_next_check(
    there: Scene,
) -> None:
    replica = await there.add()
    replica.kill()

    await there.post(CLOCK, call_of("buy"), 503)
    assert await there.listed() == []
    await replica.start()
    await there.post(CLOCK, call_of("buy"))
    async with asyncio.timeout(30):
        while not await there.listed():
            pass


@pytest.mark.parametrize("to_expect", [b"", answer("no", 417)])
@staged
async def test_a_server_that_does_not_know_expect_is_asked_that_way_only_once(
    there: Scene, to_expect: bytes
) -> None:
    replica = await there.add()
    replica.to_expect = to_expect
    for _ in range(2):
        await there.post(CLOCK, call_of("buy"))

    assert "expect" not in replica.requests[1]


@staged
async def test_large_bodies_pass_and_only_a_redirect_for_a_slash_is_followed(there: Scene) -> None:
    large = "x" * 3_000_000
    answers = [answer("", 307, "location: http://a/mcp/\r\n"), answer(large)]
    answers.append(answer("", 307, "location: /admin\r\n"))

    async def in_turn(writer: asyncio.StreamWriter) -> None:
        writer.write(answers.pop(0))

    replica = await there.add()
    replica.instead = in_turn

    assert (await there.post(CLOCK, large)).json() == large
    await there.post(CLOCK, {}, 502)
    assert [each[""].split()[1] for each in replica.requests] == ["/mcp", "/mcp/", "/mcp/"]


@staged
async def test_neither_side_gets_the_headers_that_are_the_registrys_own(there: Scene) -> None:
    replica = await there.add()
    passed = {"mcp-param-user_id": "1", "authorization": "Bearer theirs"}

    answered = await there.post(CLOCK, {}, headers=passed | {"cookie": "wpt_1"})
    await there.post(
        CLOCK, {}, headers={"authorization": "Bearer wpt_1", "x-consul-token": "wpt_1"}
    )

    assert (passed | {"host": f"127.0.0.1:{replica.port}"}).items() <= replica.requests[0].items()
    assert "wpt_" not in str(replica.requests)
    assert "set-cookie" not in answered.headers
    assert "sandbox" in answered.headers["content-security-policy"]


@staged
async def test_a_page_of_another_site_may_list_and_may_not_call(there: Scene) -> None:
    await there.add()
    page = {"origin": "https://example.org"}

    for path, status in (("/v0.1/servers", 200), (f"{CLOCK}/server-card", 200), ("/v0/x", 404)):
        answered = await there.ask(path, status, headers=page)
        assert answered.headers["access-control-allow-origin"] == "*"
    await there.post("/search", {"query": {"text": "time"}}, headers=page)
    for method in ("GET", "POST", "DELETE"):
        await there.ask(CLOCK, 403, method=method, headers=page)
    assert runs(there) == 0


@staged
async def test_only_the_paths_of_a2a_reach_an_agent(there: Scene) -> None:
    interface = {"url": "http://planner/rest/", "protocolBinding": "HTTP+JSON"}
    card = {"name": "p", "description": "", "version": "1", "supportedInterfaces": [interface]}
    replica = await there.add("planner", body={"a2a": card})

    await there.ask("/a2a/planner/tasks/t-1?historyLength=1")
    for path in ("", "/admin", "/tasks/%2E%2E", "/%2E%2E/tasks"):
        await there.ask(f"/a2a/planner{path}", 404)
    assert [each[""] for each in replica.requests] == [
        "GET /rest/tasks/t-1?historyLength=1 HTTP/1.1"
    ]


@pytest.mark.parametrize(
    ("body", "status"), [(call_of("look"), 200), (call_of("set"), 502), ([call_of("look")], 502)]
)
@staged
async def test_only_a_read_is_repeated_in_another_version(
    there: Scene, body: object, status: int
) -> None:
    async def die(_: asyncio.StreamWriter) -> None:
        newest.kill()

    await there.add()
    newest = await there.add(version="2.0.0")
    newest.instead = die

    await there.post(CLOCK, body, status)


@staged
async def test_a_session_outlives_connections_that_its_replica_drops(there: Scene) -> None:
    async def drop(writer: asyncio.StreamWriter) -> None:
        writer.close()

    replica = await there.add()
    greeted = await there.post(CLOCK, {"id": 1, "method": "initialize"})
    session = {"mcp-session-id": greeted.headers["mcp-session-id"]}
    for replica.before_body, status in ((drop, 503), (None, 200)):
        await there.post(CLOCK, call_of("buy"), status, headers=session)


@pytest.mark.parametrize("way", ["meta", "remotes"])
@staged
async def test_the_query_of_a_servers_own_url_is_in_its_check_and_its_calls(
    there: Scene, way: str
) -> None:
    remotes = [{"type": "streamable-http", "url": "https://example.com/mcp?profile=a"}]
    body = {"meta": {"mcp": "/mcp?profile=a"}} if way == "meta" else None
    replica = await there.add(body=body, remotes=remotes)
    (state,) = there.registry.catalog.checks.own(("clock", str(replica.port)))

    await there.post(f"{'/mcp/internal.waypost/clock' if body else CLOCK}?b=c", call_of("look"))

    assert state.check.target.endswith("/mcp?profile=a")
    assert replica.requests[0][""] == "POST /mcp?profile=a&b=c HTTP/1.1"
