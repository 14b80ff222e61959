"""Tests for the metrics endpoint and its Prometheus text format."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.api.exposition import parse_metrics
from tests.unit.server.api.rest.harness import RestHarness, path_of
from waypost._server.api.rest.metrics import BUCKETS_S, HttpMetrics, exposition
from waypost._server.registry.metrics import Metric


@pytest.mark.slow
@given(
    st.text().filter(lambda text: "\r" not in text),
    st.floats(allow_nan=False),
)
async def test_arbitrary_label_value_round_trips(value: str, number: float) -> None:
    metric = Metric("m", "gauge", "Help with \\ and\nlines.", [({"l": value}, number)])

    family = parse_metrics((await exposition([metric])).decode())["m"]

    assert family.samples == {("m", frozenset({("l", value)})): number}
    assert family.kind == "gauge"
    assert family.help == "Help with \\ and\nlines."


async def test_labels_are_escaped_and_sorted() -> None:
    samples = [({"b": 'x"} 1\n\\', "a": "é"}, math.inf), ({}, math.nan)]

    text = await exposition([Metric("m", "gauge", "H.", samples)])

    assert text.decode().splitlines()[2:] == [r'm{a="é",b="x\"} 1\n\\"} +Inf', "m NaN"]


@pytest.mark.parametrize("count", [0, 100, 250])
async def test_family_has_one_head_and_all_samples(count: int) -> None:
    samples = [({"n": str(n)}, 3.0) for n in range(count)]

    text = await exposition([Metric("m_total", "counter", "H.", samples)])

    assert text.decode().splitlines() == [
        "# HELP m_total H.",
        "# TYPE m_total counter",
        *(f'm_total{{n="{n}"}} 3.0' for n in range(count)),
    ]


async def test_latencies_are_a_cumulative_histogram() -> None:
    metrics = HttpMetrics()
    for seconds in (0.0001, 0.0005, 0.02, 3.0, 99.0):
        metrics.observe("/r", "GET", 200, seconds)

    family = parse_metrics((await exposition(metrics.metrics())).decode())[
        "waypost_http_request_seconds"
    ]
    buckets = {
        float(dict(labels)["le"]): value
        for (name, labels), value in family.samples.items()
        if name.endswith("_bucket")
    }

    assert family.kind == "histogram"
    assert list(buckets) == [*BUCKETS_S, math.inf]
    assert buckets[0.0005] == 2
    assert buckets[0.025] == 3
    assert buckets[5.0] == 4
    assert buckets[math.inf] == 5
    route = frozenset({("route", "/r")})
    assert family.samples["waypost_http_request_seconds_count", route] == 5
    assert family.samples["waypost_http_request_seconds_sum", route] == pytest.approx(102.0206)


@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_metrics_cover_the_node_and_http_requests(rest: RestHarness) -> None:
    await rest.register("web", "a")
    await rest.get(path_of("web"))
    await rest.get(path_of("web") + "?zone=a")
    await rest.get(path_of("missing"), 404)
    await rest.get("/nope", 404)
    await rest.request("POST", "/healthz", 405)

    response = await rest.request("GET", "/metrics", 200)
    families = parse_metrics(response.text)

    assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert families["waypost_instances"].samples == {("waypost_instances", frozenset()): 1}
    reported = {metric.name for metric in rest.registry.metrics.collect()}
    assert reported <= families.keys()
    counted = {
        tuple(dict(labels)[key] for key in ("route", "method", "status")): value
        for (_, labels), value in families["waypost_http_requests_total"].samples.items()
    }
    assert counted == {
        ("/api/v1/services/{service}/instances/{id}", "PUT", "201"): 1,
        ("/api/v1/services/{service}", "GET", "200"): 2,
        ("/api/v1/services/{service}", "GET", "404"): 1,
        ("(unknown)", "(other)", "404"): 1,
        ("/healthz", "(other)", "405"): 1,
    }
