"""The response time of a call whose body the caller reads."""

from collections.abc import Iterator

import pytest

import waypost
from waypost._client.service import StartedCall
from waypost.integrations._outbound import open_body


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
    started = StartedCall(route.service, endpoint, 0)
    for _ in open_body.OpenBody(route, started, "success").chunks(slow_chunks()):
        now_ns += 1_000

    assert list(route.ended) == [(started, "success", 21)]
