"""Reports of attempts by address."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.reports.traffic import (
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
    bucket_of,
)

OLD, NEW = "127.1.0.1:8000", "127.1.0.2:8000"


@pytest.fixture
async def recorded(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[TrafficReport]]:
    """The reports that have passed validation and the grants."""
    await server.register("orders", "old", version="1", host="127.1.0.1")
    await server.register("orders", "new", version="2", host="127.1.0.2")
    reports: list[TrafficReport] = []
    monkeypatch.setattr(
        server.features.traffic, "report", lambda _, each, **__: reports.append(each)
    )
    yield reports  # noqa: PT022


def attempt(address: str, status: int | str, **fields: Any) -> dict[str, Any]:
    return {"service": "Orders", "address": address, "status": status, **fields}


async def post(
    server: LocalServer, *attempts: Any, status: int = 200, name: str = "", **fields: Any
) -> Any:
    headers = {"authorization": f"Bearer {token_for(name)}"} if name else {}
    body = {"attempts": attempts, **fields}
    response = await server.request(
        "/api/v1/reports", status, method="POST", json=body, headers=headers
    )
    return response.json()


@pytest.mark.open_registry("A secured node names a caller by its identity.")
async def test_attempts_count_for_the_instance_at_their_address(
    server: LocalServer, recorded: list[TrafficReport]
) -> None:
    await server.registry.deregister("orders", "new")
    receipt = await post(
        server,
        attempt(OLD, 200, latency_ms=12, count=7),
        attempt(OLD, "OK"),
        attempt(OLD, "404"),
        attempt(NEW, "connect", is_retried=True),
        attempt(NEW, 503),
        attempt(NEW, 499, latency_ms=20),
        attempt(NEW, 499, latency_ms=2_000),
        attempt("", 503),
        attempt("127.1.0.9:1", 502),
        attempt(OLD, 500, service="static-files"),
    )

    assert receipt["unknown"] == {"orders": ["127.1.0.9:1"], "static-files": [OLD]}
    old = Counts(9, 0, {bucket_of(12_000_000): 7}, 1, statuses={"404": 1})
    new = Counts(4, 4, statuses={"connect": 1, "503": 1, "canceled": 2})
    rows = [InstanceCounts("old", "1", old), InstanceCounts("new", "2", new)]
    calls = CallCounts(answered=9, failed=4, no_instance=1)
    assert recorded == [TrafficReport("gateway", 5_000, {"orders": rows}, {"orders": calls}, "log")]


async def test_denied_service_reveals_nothing_and_hides_no_other(
    server: LocalServer, recorded: list[TrafficReport]
) -> None:
    await enforce(server, {"edge": Grants(resolve=("orders",))})
    secret = attempt(OLD, 200, service="vault")
    await post(server, secret, attempt(OLD, 200), status=403, name="edge", consumer="other")
    await post(server, attempt(OLD, 200), status=403, name="edge", source="provider")

    assert [(each.consumer, list(each.services)) for each in recorded] == [("edge", ["orders"])]


@pytest.mark.parametrize(
    "wrong", [attempt(OLD, "fine"), attempt(OLD, 99), attempt(OLD, 200, latency_ms=-1)]
)
async def test_malformed_attempt_rejects_the_report(
    server: LocalServer, recorded: list[TrafficReport], wrong: Any
) -> None:
    await post(server, attempt(OLD, 200), wrong, status=400)

    assert not recorded


async def test_partial_report_stays_partial(
    server: LocalServer, recorded: list[TrafficReport]
) -> None:
    await post(server, attempt(OLD, 200), is_partial=True)

    assert [each.is_partial for each in recorded] == [True]
