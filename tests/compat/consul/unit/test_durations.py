"""Tests for parsing Go-style durations in Consul requests."""

import pytest

from tests.support.nodes import LocalServer
from waypost._base.protocol.durations import format_duration, parse_go_duration
from waypost._compat.consul.bodies import read_ns
from waypost._compat.consul.query import ConsulQuery


@pytest.mark.parametrize(
    ("text", "ns"),
    [
        ("10s", 10 * 10**9),
        ("1m30s", 90 * 10**9),
        ("100ms", 10**8),
        ("1.5h", 5400 * 10**9),
        ("-1s", -(10**9)),
        ("0", 0),
        ("5µs", 5000),
        (".5s", 5 * 10**8),
        ("3ns", 3),
        ("1us", 1000),
        ("5μs", 5000),
        ("1h2m3.5s", 3_723_500_000_000),
        ("1.s", 10**9),
        ("+1s", 10**9),
        ("3600000000000ns", 3600 * 10**9),
        ("0.1234567890123456s", 123_456_789),
        ("2562047h47m16.854775807s", 2**63 - 1),
    ],
)
def test_valid_go_duration_is_parsed(text: str, ns: int) -> None:
    assert parse_go_duration(text) == ns


@pytest.mark.parametrize(
    "text",
    ["", "10", "s", "10 s", "1d", "1s1", ".s", "abc", "3000000h", "1" * 99 + "s", "1s" * 10**5],
)
def test_invalid_go_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="time: "):
        parse_go_duration(text)


def test_body_duration_may_be_nanoseconds_or_empty() -> None:
    assert (read_ns(5), read_ns("5s"), read_ns(""), read_ns(None)) == (5, 5 * 10**9, 0, 0)


@pytest.mark.parametrize(
    ("ns", "text"),
    [(0, "0s"), (10**10, "10s"), (90 * 10**9, "1m30s"), (10**8, "100ms"), (1500, "1.5µs"),
     (3600 * 10**9, "1h0m0s"), (3_661_500_000_000, "1h1m1.5s"), (-(10**9), "-1s")],
)  # fmt: skip
def test_duration_is_formatted_like_go(ns: int, text: str) -> None:
    assert format_duration(ns) == text
    assert parse_go_duration(text) == ns


@pytest.mark.parametrize(
    ("query", "seconds"),
    [("", 300), ("wait=", 300), ("wait=0s", 300), ("wait=2s", 2), ("wait=20m", 600)],
)
def test_wait_has_a_default_and_a_limit(query: str, seconds: float) -> None:
    assert ConsulQuery(query.encode(), {}).wait_s == seconds


def test_datacenter_takes_precedence_over_dc() -> None:
    request = ConsulQuery(b"dc=a&datacenter=b", {})

    assert request.datacenter == "b"


@pytest.mark.parametrize(
    "duration", ["1m", "60s", "0.5m30s", "60000ms", "+60s", "60000000000ns", 60 * 10**9, 6e10]
)
async def test_every_duration_field_accepts_every_form(
    server: LocalServer, duration: str | float
) -> None:
    probed = {"CheckID": "probed", "TCP": "127.0.0.1:1", "Interval": duration, "Timeout": duration}
    reported = {"CheckID": "push", "TTL": duration, "DeregisterCriticalServiceAfter": duration}
    body = {"Name": "web", "Port": 80, "Checks": [probed, reported]}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    session = {
        "LockDelay": duration,
        "TTL": duration if isinstance(duration, str) else f"{duration:.0f}ns",
    }
    await server.request("/v1/session/create", method="PUT", json=session)

    checks = (await server.request("/v1/agent/checks")).json()
    assert (checks["probed"]["Interval"], checks["probed"]["Timeout"]) == ("1m0s", "1m0s")
    spans = {"TTL": "1m0s", "DeregisterCriticalServiceAfter": "1m0s"}
    assert checks["push"]["Definition"] == spans
    (opened,) = (await server.request("/v1/session/list")).json()
    assert (opened["LockDelay"], opened["TTL"]) == (60 * 10**9, "1m0s")


async def test_check_with_zero_durations_is_ignored(server: LocalServer) -> None:
    empty_checks = [{"TTL": "0s"}, {"TTL": 0}, {"Interval": "0s", "Timeout": "0s"}, {}]
    body = {"Name": "web", "Port": 80, "Checks": empty_checks}
    await server.request("/v1/agent/service/register", method="PUT", json=body)

    assert (await server.request("/v1/agent/checks")).json() == {}
