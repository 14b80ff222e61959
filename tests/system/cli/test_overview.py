"""Tests for ``waypost status`` and ``waypost list services`` while services are failing."""

import asyncio
import json
from collections.abc import Iterator

import httpx2
import pytest

import waypost
from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli
from tests.support.secured import connection_string_for
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native.wire import Inspect
from waypost._client.registry import core_of

LONG_NAME = "recommendations-api"


@pytest.fixture
def admin(cli: Cli) -> Iterator[str]:
    """Return the operator's connection string for a node that has counted some calls."""
    with server_in_thread(secured_config(cli.directory / "node")) as thread:
        admin = connection_string_for(thread.server)
        with waypost.connect(admin, cache_dir=None, timeout=TIMEOUT_S) as registry:
            for name in LONG_NAME, "failing", "quiet":
                registry.register(name, host="127.1.0.1", port=1, ttl=0)
            registry.register("stopped", host="127.1.0.1", port=1, ttl=0, health="critical")
        calls = (LONG_NAME, 200, 5000), (LONG_NAME, 500, 1), ("failing", 500, 50)
        attempts = [
            {"service": name, "status": status, "count": count}
            | {"address": "127.1.0.1:1", "latency_ms": 20}
            for name, status, count in calls
        ]
        httpx2.post(
            f"http://{thread.server.http_address}/api/v1/reports",
            # A longer period could begin before the node's first slot, and lose a part.
            json={"attempts": attempts, "period_ms": 1},
            headers={"Authorization": f"Bearer {parse_connection_string(admin).token}"},
            timeout=TIMEOUT_S,
        ).raise_for_status()
        poll_until(lambda: '"errors":1,' in cli.run("list", "services", server=admin).out)
        yield admin


def test_list_distinguishes_rare_errors_from_missing_reports(cli: Cli, admin: str) -> None:
    cli.env["COLUMNS"] = "80"

    lines = cli.show("list", "services", server=admin).out.splitlines()

    rows = {line.split()[0]: line.split()[2:] for line in lines}
    assert rows["SERVICE"] == ["USABLE", "REQ/S", "ERRORS", "P50", "P99"]
    assert rows["quiet"] == ["1/1", "-", "-", "-", "-"]
    assert rows["failing"][2:] == ["100%", "-", "-"]
    _, rate, errors, median, _ = rows[LONG_NAME]
    assert float(rate) > 0
    assert errors == "<0.1%"
    assert float(median.removesuffix("ms")) == pytest.approx(20, rel=0.3)


def test_node_sends_only_the_traffic_of_granted_services(cli: Cli, admin: str) -> None:
    allowed = cli.run("allow", "web", "--resolve", "failing", server=admin)
    reader = allowed.out.strip().removeprefix("WAYPOST=")

    async def request_traffic() -> bytes:
        async with waypost.connect(reader, cache_dir=None, timeout=TIMEOUT_S) as registry:
            return await core_of(registry).inspect(Inspect("traffic"))

    assert list(json.loads(asyncio.run(request_traffic()))["services"]) == ["failing"]
    (listed,) = cli.run("list", "services", server=reader).json["services"]
    assert listed["traffic"]["error_rate"] == 1


def test_status_begins_with_all_problems(cli: Cli, admin: str) -> None:
    poll_until(lambda: "ServiceDown" in cli.run("status", server=admin).out)
    problems = cli.run("status", server=admin).json["problems"]

    shown = cli.show("status", server=admin)

    # The problem about the failed calls can end between two commands.
    lasting = [
        each for each in cli.run("status", server=admin).json["problems"] if each in problems
    ]
    listed, summary = shown.out.split("\n\n")
    expected = [f"{each['severity']}: {each['message']}" for each in lasting]
    assert [line for line in listed.splitlines() if line in expected] == expected
    assert "\n  waypost describe " in listed
    assert "accepts writes. Authentication is in enforced mode." in summary
    assert len(summary.splitlines()) == 3
    assert shown.code == 5
