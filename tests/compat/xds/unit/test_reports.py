"""Tests for Envoy's access logs and gRPC's load reports.

The entries are those that Envoy 1.40 sends. ``../interop/test_reports.py`` uses the clients.
"""

import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

import grpc
import grpc.aio
import pytest
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.route.v3 import route_pb2
from envoy.service.load_stats.v3 import lrs_pb2
from google.protobuf import any_pb2

from tests.support.clients.xds.reports import (
    ACCESS_LOGS,
    ATTEMPT,
    CALL,
    LOAD_REPORTS,
    OPEN_ATTEMPT,
    access_logs,
    entry,
    load_report,
    locality,
)
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.reports.traffic import (
    REPORT_BYTES_MAX,
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
    bucket_of,
)
from waypost._compat.xds import report_streams
from waypost._compat.xds.report_streams import CPU_US_PER_S, ReportBudget
from waypost._compat.xds.resources import CDS, RDS, encode_resource

pytestmark = pytest.mark.slow

TEN_MS = {bucket_of(10**7): 1}


class Node:
    """A node with two versions of "orders", and the reports that it has accepted."""

    def __init__(self, server: LocalServer, channel: grpc.aio.Channel) -> None:
        self.server, self.traffic, self._channel = server, server.features.traffic, channel
        self.reports: list[TrafficReport] = []

    def open(self, method: str, identity: str = "", messages: Iterator[bytes] | None = None) -> Any:
        metadata = (("authorization", f"Bearer {token_for(identity)}"),) if identity else ()
        return self._channel.stream_stream(method)(messages, metadata=metadata, timeout=TIMEOUT_S)

    async def send(self, method: str, *messages: bytes, identity: str = "") -> grpc.StatusCode:
        """Send messages on a new stream, close it, and return its status."""
        stream = self.open(method, identity, iter(messages))
        with suppress(grpc.RpcError):
            async for _ in stream:
                pass
        status: grpc.StatusCode = await stream.code()
        return status

    async def log(self, *entries: dict[str, Any]) -> TrafficReport:
        assert await self.send(ACCESS_LOGS, access_logs(*entries)) == grpc.StatusCode.OK
        return self.reports.pop() if self.reports else TrafficReport("", 0, {})


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    async with (
        running_server() as server,
        grpc.aio.insecure_channel(server.addresses["xds"]) as channel,
    ):
        await server.register("orders", "old", version="1", host="127.1.0.1", port=81)
        await server.register("orders", "new", version="2", host="127.1.0.1", port=82)
        node, store = Node(server, channel), server.features.traffic.report

        def record(identity: str, report: TrafficReport, machine: str) -> None:
            if report.services or report.calls:
                node.reports.append(deepcopy(report))
            store(identity, report, machine=machine)

        monkeypatch.setattr(node.traffic, "report", record)
        yield node


def failure(status: str) -> Counts:
    return Counts(1, 1, statuses={status: 1})


def with_grpc_status(where: str, code: str) -> dict[str, Any]:
    return {"response": {f"response_{where}": {"other": "1", "grpc-status": code}}}


async def test_attempts_are_classified_like_those_of_the_python_client(node: Node) -> None:
    for attempt, counts in (
        (entry(ATTEMPT), Counts(1, latency=TEN_MS)),
        (entry(ATTEMPT, is_complete=False), Counts(1, latency=TEN_MS)),
        (entry(ATTEMPT, 404), Counts(1, 0, TEN_MS, 1, statuses={"404": 1})),
        (entry(ATTEMPT, 302), Counts(1, latency=TEN_MS, redirects=1)),
        (entry(ATTEMPT, 429), failure("429")),
        (entry(ATTEMPT, 503, is_complete=False), failure("503")),
        (entry(ATTEMPT, 0, "upstream_connection_failure"), failure("connect")),
        (entry(ATTEMPT, 0, "upstream_connection_termination"), failure("reset")),
        (entry(ATTEMPT, 200, "upstream_protocol_error"), failure("reset")),
        (entry(ATTEMPT, 0, "upstream_request_timeout"), failure("timeout")),
        (entry(ATTEMPT, 0), failure("canceled")),
        (entry(ATTEMPT, **with_grpc_status("trailers", "0")), Counts(1, latency=TEN_MS)),
        (entry(ATTEMPT, **with_grpc_status("trailers", "13")), failure("INTERNAL")),
        (entry(ATTEMPT, **with_grpc_status("trailers", "99")), failure("unknown")),
        (entry(ATTEMPT, **with_grpc_status("headers", "14")), failure("UNAVAILABLE")),
        (
            entry(ATTEMPT, **with_grpc_status("headers", "5")),
            Counts(1, 0, TEN_MS, 1, statuses={"NOT_FOUND": 1}),
        ),
    ):
        report = await node.log(attempt)

        assert report.services == {"orders": [InstanceCounts("old", "1", counts)]}, attempt
        assert (report.source, report.calls) == ("envoy", {})


async def test_calls_are_classified_like_those_of_the_python_client(node: Node) -> None:
    answered, failed, no_instance = CallCounts(1), CallCounts(0, 1), CallCounts(0, 1, 1)
    unrouted: dict[str, Any] = {"cluster": "", "route_name": "waypost:orders"}
    for call, counts in (
        (entry(CALL, 404), answered),
        (entry(CALL, port=99), answered),
        (entry(CALL, 200, "downstream_connection_termination"), answered),
        (entry(CALL, 200, "upstream_remote_reset", ms=61_000), answered),
        (entry(CALL, 200, "upstream_remote_reset"), failed),
        (entry(CALL, 503, "upstream_overflow"), failed),
        (entry(CALL, **with_grpc_status("headers", "14")), failed),
        (entry(CALL, 0, "downstream_remote_reset", ms=1_000), failed),
        (entry(CALL, 0, "downstream_remote_reset", ms=100), None),
        (entry(CALL, 503, "no_healthy_upstream", **unrouted), no_instance),
        (entry(CALL, 503, "no_cluster_found", **unrouted), no_instance),
        (entry(CALL, 429, "rate_limited", **unrouted), None),
        (entry(CALL, 503, "no_healthy_upstream", cluster="", route_name="orders"), None),
        (entry(CALL, 500, cluster="static"), None),
    ):
        report = await node.log(call)

        assert report.calls == ({"orders": counts} if counts else {}), call
        assert not report.services


async def test_retry_does_not_hide_the_failed_attempt(node: Node) -> None:
    report = await node.log(entry(ATTEMPT, 503, port=82), entry(ATTEMPT), entry(CALL))

    assert report.services["orders"] == [
        InstanceCounts("new", "2", failure("503")),
        InstanceCounts("old", "1", Counts(1, latency=TEN_MS)),
    ]
    assert report.calls == {"orders": CallCounts(answered=1)}


@pytest.mark.parametrize("code", [0, 200], ids=["no response", "stalled body"])
async def test_timeout_of_a_call_explains_its_attempt(node: Node, code: int) -> None:
    attempt = entry(ATTEMPT, code, is_complete=False)

    report = await node.log(attempt, entry(CALL, code or 504, "upstream_request_timeout"))

    assert report.services == {"orders": [InstanceCounts("old", "1", failure("timeout"))]}
    assert report.calls == {"orders": CallCounts(failed=1)}


async def test_attempt_without_a_response_is_overdue_once(node: Node) -> None:
    hanging = entry(OPEN_ATTEMPT, 0, start_time={"seconds": 1})
    another = entry(OPEN_ATTEMPT, 0, start_time={"seconds": 2})

    report = await node.log(hanging, another, hanging)

    assert report.services == {"orders": [InstanceCounts("old", "1", Counts(overdue=2))]}


@pytest.mark.parametrize("periods", [0, 2])
async def test_stream_counts_once_and_fails_only_if_it_breaks_early(
    node: Node, periods: int
) -> None:
    lost, stalled = "upstream_connection_termination", "stream_idle_timeout"
    for code, flag, ms, size, status in (
        (200, "", 15_000, 9, ""),
        (200, lost, 15_000, 9, "reset"),
        (200, lost, 60_000, 9, ""),
        (200, stalled, 15_000, 9, "timeout"),
        (200, stalled, 300_000, 9, ""),
        (101, lost, 15_000, 4, ""),  # Envoy 1.40 logs this after a normal close of a WebSocket.
        (101, lost, 15_000, 0, "reset"),
    ):
        report = await node.log(
            *[entry(OPEN_ATTEMPT, code)] * periods,
            entry(ATTEMPT, code, lost * (flag == lost), ms=ms, is_complete=False),
            entry(CALL, code, flag, ms=ms, response={"response_body_bytes": size}),
        )

        ((row,),) = report.services.values()
        assert (row.counts.requests, list(row.counts.statuses)) == (1, [status] * bool(status))
        assert report.calls["orders"].failed == bool(status)


async def test_open_streams_count_as_far_as_they_can_be_remembered(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._compat.xds.access_logs.STREAMS_MAX", 2)
    streams = [entry(OPEN_ATTEMPT, start_time={"seconds": n}) for n in (1, 2, 3)]

    report = await node.log(*streams * 2)

    assert report.services["orders"][0].counts == Counts(2, latency={bucket_of(10**7): 2})


async def test_attempts_that_reached_no_known_instance_are_ignored(node: Node) -> None:
    report = await node.log(
        entry(ATTEMPT, port=99),
        entry(ATTEMPT, cluster="static"),
        entry(ATTEMPT, 0, "upstream_overflow"),
    )

    assert not report.services


@pytest.mark.open_registry("A secured node names a caller by its identity.")
async def test_load_report_is_counted_by_version_while_the_stream_is_open(node: Node) -> None:
    stream = node.open(LOAD_REPORTS)
    localities = [locality("1", 9), locality("2", 3, 2), locality("2", 1, site="east")]

    await stream.write(load_report({"orders": localities, "*": localities}, dropped=4))

    request = lrs_pb2.LoadStatsResponse.FromString(await stream.read())
    assert request.send_all_clusters
    assert request.load_reporting_interval.seconds == 5
    await wait_until(lambda: node.reports, "the node has the report")
    (report,) = node.reports
    assert report.services["orders"] == [
        InstanceCounts("", "1", Counts(9)),
        InstanceCounts("", "2", Counts(5, 2, statuses={"unknown": 2})),
    ]
    assert report.calls == {"orders": CallCounts(answered=13, failed=6)}
    assert (report.source, report.consumer) == ("grpc", "web gRPC Go")
    assert report.period_ms >= 5_000
    stream.cancel()


async def test_interval_of_load_reports_grows_with_the_number_of_clients(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report_streams, "_LOAD_REPORTS_PER_S", 0.2)
    streams, intervals_s = list[Any](), list[int]()
    for _ in range(4):
        streams.append(stream := node.open(LOAD_REPORTS))
        request = lrs_pb2.LoadStatsResponse.FromString(await stream.read())
        intervals_s.append(request.load_reporting_interval.seconds)

    await streams[0].write(load_report({"orders": [locality("1", 1)]}))

    assert intervals_s == [5, 10, 15, 15]
    assert await streams[0].code() == grpc.StatusCode.UNAVAILABLE
    assert node.reports.pop().calls == {"orders": CallCounts(answered=1)}
    for stream in streams:
        stream.cancel()


async def test_logs_are_reported_regularly_while_the_stream_is_open(node: Node) -> None:
    node.traffic.shortest_s, stream = 0.01, node.open(ACCESS_LOGS)

    for _ in range(2):
        await stream.write(access_logs(entry(ATTEMPT)))
        await wait_until(lambda: node.reports, "the node has a report")
        node.reports.clear()
    stream.cancel()


async def test_invalid_messages_end_the_stream(node: Node) -> None:
    for method, message in (
        (ACCESS_LOGS, b"\xff"),
        (LOAD_REPORTS, b"\xff"),
        (ACCESS_LOGS, access_logs(entry(CALL, route_name="x" * REPORT_BYTES_MAX))),
        (LOAD_REPORTS, load_report({"orders": [locality("1", 1)]}, user_agent="envoy")),
    ):
        assert await node.send(method, message) == grpc.StatusCode.INVALID_ARGUMENT
    assert not node.reports


async def test_malformed_header_of_a_provider_does_not_hide_the_other_entries(node: Node) -> None:
    message = access_logs(entry(ATTEMPT, **with_grpc_status("trailers", "XYZ")))

    await node.send(ACCESS_LOGS, message.replace(b"XYZ", b"\xff\xff\xff"))

    assert node.reports.pop().services["orders"][0].counts == failure("unknown")


@pytest.mark.parametrize("method", [ACCESS_LOGS, LOAD_REPORTS], ids=["ALS", "LRS"])
async def test_reports_need_a_token_and_the_right_to_resolve(node: Node, method: str) -> None:
    await node.server.register("pay", "p", version="1", host="127.1.0.1", port=81)
    await enforce(node.server, {"web": Grants(resolve=("pay",))})
    names = ("orders", "pay")
    message = load_report({name: [locality("1", 1)] for name in names})
    if method == ACCESS_LOGS:
        message = access_logs(*(entry(k, cluster=n) for n in names for k in (ATTEMPT, CALL)))

    assert await node.send(method, message) == grpc.StatusCode.UNAUTHENTICATED
    assert await node.send(method, message, identity="web") == grpc.StatusCode.OK

    (report,) = node.reports
    assert (report.consumer, [*report.services], [*report.calls]) == ("web", ["pay"], ["pay"])


async def test_revoked_client_cannot_go_on_reporting(node: Node) -> None:
    await enforce(node.server, {"web": Grants(resolve=("*",))})
    stream = node.open(ACCESS_LOGS, "web")
    await stream.initial_metadata()

    await node.server.features.identities.handle(AccessRequest("revoke", "web"))
    await stream.write(access_logs(entry(ATTEMPT)))

    assert await stream.code() == grpc.StatusCode.UNAUTHENTICATED
    assert not node.reports


async def test_number_of_streams_is_limited(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report_streams, "STREAMS_MAX", 1)
    first = node.open(ACCESS_LOGS)
    await first.initial_metadata()

    assert await node.send(LOAD_REPORTS) == grpc.StatusCode.RESOURCE_EXHAUSTED
    await first.done_writing()
    await first.code()
    assert await node.send(LOAD_REPORTS) == grpc.StatusCode.OK


async def test_flood_is_sampled_and_marked_as_partial(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not (await node.log(entry(ATTEMPT))).is_partial
    monkeypatch.setattr(report_streams, "CPU_US_PER_S", 2_800)
    monkeypatch.setattr(report_streams, "thread_time", itertools.count(step=0.000_2).__next__)
    monkeypatch.setattr(report_streams, "_OFTEN_S", 0)
    budget = ReportBudget(lambda: 0)
    monkeypatch.setattr(ReportBudget, "take", staticmethod(budget.take))

    report = await node.log(*[entry(ATTEMPT)] * 1_000)

    assert 0 < report.services["orders"][0].counts.requests < 200
    assert report.is_partial


@pytest.mark.parametrize("step_us", [300, 3_000], ids=["fast machine", "slow machine"])
def test_flood_leaves_room_for_other_tenants_and_ends_with_the_second(step_us: int) -> None:
    now_s = [0.0]
    budget = ReportBudget(lambda: now_s[0])

    taken = sum(budget.take("flood", 100, step_us) for _ in range(1_000))

    assert taken * step_us == pytest.approx(CPU_US_PER_S / 2, abs=step_us)
    assert budget.take("quiet", 100)
    now_s[0] = 1.0
    assert budget.take("flood", 100)


def test_cpu_time_of_the_process_is_charged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    cpu_s = [100.0]
    monkeypatch.setattr(report_streams, "process_time", lambda: cpu_s[0])
    budget = ReportBudget(lambda: 0)
    budget.take("earlier", 10_000, budget.measure_uncharged_us())

    cpu_s[0] += 0.003
    budget.take("flood", 100, 1_000)

    assert budget.measure_uncharged_us() == pytest.approx(2_000)


def test_resources_ask_for_load_reports_and_name_the_cluster_in_each_route() -> None:
    cluster, routes = (
        any_pb2.Any.FromString(encode_resource(kind, name, "orders").body).value
        for kind, name in ((CDS, "orders:grpc"), (RDS, "orders"))
    )

    assert cluster_pb2.Cluster.FromString(cluster).lrs_server.HasField("self")
    (host,) = route_pb2.RouteConfiguration.FromString(routes).virtual_hosts
    names = {route.name for route in host.routes}
    assert names == {"waypost:orders", "waypost:orders:h2"}


async def test_load_report_counts_in_the_namespace_of_its_node(node: Node) -> None:
    await node.server.register("staging/orders", "a", host="127.1.0.1")
    message = load_report({"orders:grpc": [locality("", 1)]}, node_cluster="namespace:staging")

    assert await node.send(LOAD_REPORTS, message) == grpc.StatusCode.OK

    assert [list(report.calls) for report in node.reports] == [["staging/orders"]]
