"""The response time and outcome of a call whose body the caller reads."""

from collections.abc import Iterator
from contextlib import aclosing

import httpx2
import pytest

import waypost
from tests.support.replicas import replicas
from waypost._client.calls import open_body
from waypost._client.calls.attempt_end import SUCCESS
from waypost._client.consumer.service import StartedCall


def test_response_time_includes_reads_but_not_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = 1
    monkeypatch.setattr(open_body, "monotonic_ns", lambda: now_ns)

    def slow_chunks() -> Iterator[bytes]:
        nonlocal now_ns
        for _ in range(2):
            now_ns += 10
            yield b"x"

    route = waypost.Balancer("static:orders=127.0.0.1:1")._router.find("orders")
    endpoint = route.service.begin(route.service.pool.pick()).endpoint
    started = StartedCall(route.service, endpoint, 0, endpoint.instance)
    for _ in open_body.OpenBody(route, started, SUCCESS).chunks(slow_chunks()):
        now_ns += 1_000

    assert list(route.ended) == [(started, "success", 21)]


@pytest.mark.parametrize(("silent_ns", "outcome"), [(10**8, "success"), (10**9, None)])
def test_cancellation_counts_only_if_the_body_had_stalled(
    silent_ns: int, outcome: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ns = 10
    monkeypatch.setattr(open_body, "monotonic_ns", lambda: now_ns)

    def interrupted() -> None:
        nonlocal now_ns
        now_ns += silent_ns
        raise KeyboardInterrupt

    route = waypost.Balancer("static:orders=127.0.0.1:1")._router.find("orders")
    endpoint = route.service.begin(route.service.pool.pick()).endpoint
    body = open_body.OpenBody(
        route, StartedCall(route.service, endpoint, 0, endpoint.instance), SUCCESS
    )
    with pytest.raises(KeyboardInterrupt):
        body.read(interrupted)

    assert [each[1] for each in route.ended] == [outcome]


async def test_stream_can_be_drained_by_a_second_iterator() -> None:
    """The OpenAI SDK does this after the last event, to keep the connection."""
    async with replicas("streams") as servers:
        transport = waypost.httpx2.AsyncTransport(balancer := servers.balancer())
        async with (
            httpx2.AsyncClient(transport=transport) as client,
            client.stream("POST", "http://orders/") as response,
            aclosing(response.aiter_bytes()) as chunks,
        ):
            assert await anext(chunks) == b"a"
            servers.resume.set()
            assert [chunk async for chunk in response.stream] == [b"b"]

        assert [each[1] for each in balancer._router.find("orders").ended] == ["success"]
