"""Rollouts on three secured nodes judge a version by the reports of real xDS clients."""

import json
import socket
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect
from websockets.sync.server import serve

import waypost
from tests.compat.xds.interop.report_load import (
    admin_at,
    counted_calls,
    flood,
    send_requests,
    start_envoy,
    start_quick_envoy,
    traffic_of,
)
from tests.support.clients.xds import reports
from tests.support.clients.xds.programs import (
    GRPC_CLIENTS,
    Caller,
    python_client,
)
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.ports import free_ports
from tests.support.waiting import poll_until

ROLLBACK_S = 60
# The first run installs the clients.
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),
    pytest.mark.needs("agent"),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path) as cluster:
        yield cluster


def start_versions(cluster: SecuredCluster, kind: str) -> tuple[Provider, Provider, Caller]:
    """Start the versions "old" and "new" of ``orders``, and a client that calls only "old"."""
    old, new = Provider("old"), Provider("new")
    for provider in (old, new):
        cluster.callback(provider.stop)
        port = provider.http_port if kind == "envoy" else provider.grpc_port
        cluster.register("orders", provider.name, port, "--version", provider.name)
    cluster.run("split", "orders", "old=100")
    caller: Caller
    if kind == "envoy":
        caller = start_envoy(cluster)
    elif kind == "grpc-through-envoy":
        target = start_envoy(cluster).address
        client = python_client(cluster.directory / kind, cluster.xds_tls, target)
        caller = cluster.enter_context(client)
    else:
        caller = cluster.enter_context(cluster.grpc_client(kind, "orders"))
    poll_until(lambda: caller.call(5) == {"old": 5}, caller.log)
    # The client is a witness only if it has reported before the rollout.
    poll_until(lambda: caller.call(5) and traffic_of(cluster)["current"], caller.log)
    return old, new, caller


def roll_out(cluster: SecuredCluster, caller: Caller, *options: str) -> dict[str, Any]:
    """Make at most 100 calls per second until the rollout ends, and return its status.

    The key "calls" has the results that the caller has seen.
    """
    began_s, calls = time.monotonic(), Counter[str]()
    cluster.run("rollout", "orders", "--to", "new", "--steps", "10,100", "--no-wait", *options)
    while True:
        for _ in range(20):
            calls.update(caller.call(10))
            time.sleep(0.1)
        result = cluster.cli.run("rollout", "status", "orders", "--json", server=cluster.admin)
        status: dict[str, Any] = json.loads(result.out)
        elapsed_s = time.monotonic() - began_s
        assert elapsed_s < ROLLBACK_S, (status, calls, caller.log())
        if status["state"] != "running":
            print(f"{status['state']} after {elapsed_s:.0f} s: {status['why']} {calls}")
            return status | {"calls": calls}


@pytest.mark.parametrize("kind", [*GRPC_CLIENTS, "envoy", "grpc-through-envoy"])
def test_version_that_fails_a_fifth_of_its_calls_is_rolled_back(
    cluster: SecuredCluster, kind: str
) -> None:
    _, new, caller = start_versions(cluster, kind)
    new.fails_every = 5

    status = roll_out(cluster, caller)

    assert status["state"] == "rolled_back"
    assert "fails more often" in status["why"]
    poll_until(lambda: caller.call(100) == {"old": 100}, caller.log)


def test_retries_do_not_hide_a_failing_version(cluster: SecuredCluster) -> None:
    _, new, envoy = start_versions(cluster, "envoy")
    new.fails_every, new.resets = 5, True

    status = roll_out(cluster, envoy)

    assert status["calls"].keys() == {"old", "new"}
    assert status["state"] == "rolled_back"
    assert "reset" in status["why"]


def test_version_that_is_five_times_slower_is_rolled_back(cluster: SecuredCluster) -> None:
    old, new, envoy = start_versions(cluster, "envoy")
    old.delay_s, new.delay_s = 0.01, 0.05

    status = roll_out(cluster, envoy)

    assert status["state"] == "rolled_back"
    assert "is slower" in status["why"]


@pytest.mark.parametrize("kind", ["grpcio", "envoy"])
def test_good_version_passes(cluster: SecuredCluster, kind: str) -> None:
    _, _, caller = start_versions(cluster, kind)

    status = roll_out(cluster, caller, "--hold", "5s", "--deadline", "5m")

    assert status["label"] == "passed"
    compared, _, unseen = status["why"].partition("Not seen:")
    assert "latency" in (compared if kind == "envoy" else unseen)


def test_envoy_reports_why_calls_fail(cluster: SecuredCluster) -> None:
    envoy = start_envoy(cluster)
    poll_until(envoy.is_ready, envoy.log)
    hanging = cluster.enter_context(socket.create_server(("127.0.0.1", 0)))
    assert envoy.call(3).keys() == {"503: "}  # The service does not exist yet.
    cluster.register("orders", "a", free_ports(1)[0])
    poll_until(lambda: "onnect" in "".join(envoy.call(1)), envoy.log)
    cluster.register("orders", "a", hanging.getsockname()[1])

    def times_out() -> bool:
        try:
            urllib.request.urlopen(f"http://{envoy.address}/", timeout=6).close()
        except OSError as error:
            return isinstance(error, TimeoutError)
        return False

    poll_until(times_out, envoy.log)

    seen: dict[str, Any] = {}

    def has_all() -> bool:
        current = traffic_of(cluster)["current"] or {}
        seen.update(current.get("statuses", {}))
        seen.update({key: current[key] for key in ("overdue", "no_instance") if current.get(key)})
        return seen.keys() >= {"connect", "canceled", "overdue", "no_instance"}

    poll_until(has_all, lambda: seen)


def test_envoy_reports_a_dropped_websocket_but_no_normal_close(cluster: SecuredCluster) -> None:
    """Envoy 1.40 logs ``upstream_connection_termination`` for both."""

    def handle(websocket: Any) -> None:
        if websocket.recv() == "drop":
            websocket.socket.shutdown(socket.SHUT_RDWR)

    envoy, pool = start_envoy(cluster), cluster.enter_context(ThreadPoolExecutor(1))
    server = cluster.enter_context(serve(handle, "127.0.0.1", 0))
    pool.submit(server.serve_forever)
    cluster.register("orders", "a", server.socket.getsockname()[1])
    poll_until(lambda: "426" in "".join(envoy.call(1)), envoy.log)
    for ending in ["close"] * 5 + ["drop"] * 2:
        with connect(f"ws://{envoy.address}/") as websocket:
            websocket.send(ending)
            websocket.recv_events_thread.join()

    def resets() -> int:
        count: int = (traffic_of(cluster)["current"] or {}).get("statuses", {}).get("reset", 0)
        assert count <= 2
        return count

    poll_until(lambda: resets() == 2, lambda: traffic_of(cluster)["current"])


def test_every_client_reports_again_after_each_node_has_restarted(cluster: SecuredCluster) -> None:
    provider = Provider("a")
    cluster.callback(provider.stop)
    cluster.register("orders", "a", provider.http_port)
    callers: dict[str, Caller] = {"orders": start_envoy(cluster)}
    for kind in GRPC_CLIENTS:
        cluster.register(kind, "a", provider.grpc_port)
        callers[kind] = cluster.enter_context(cluster.grpc_client(kind, kind))

    def is_measured() -> bool:
        for caller in callers.values():
            caller.call(5)
        return all(traffic_of(cluster, service)["current"] for service in callers)

    poll_until(is_measured)
    for node in cluster.nodes.values():  # Node c is the last, and forgets all earlier reports.
        node.kill()
        node.start()
    poll_until(is_measured, lambda: [each.log() for each in callers.values()])


def test_many_logs_are_counted_or_marked_as_partial(cluster: SecuredCluster) -> None:
    send_requests(start_quick_envoy(cluster), rate=2_000, seconds=15)

    poll_until(lambda: traffic_of(cluster)["is_partial"] or has_counted(cluster, 30_000))


def test_logs_within_the_budget_are_counted_completely(cluster: SecuredCluster) -> None:
    send_requests(start_quick_envoy(cluster), rate=500, seconds=10)

    poll_until(lambda: has_counted(cluster, 5_000), lambda: traffic_of(cluster)["current"])
    assert not traffic_of(cluster)["is_partial"]


def has_counted(cluster: SecuredCluster, calls: int) -> bool:
    return counted_calls(cluster) == pytest.approx(calls, rel=0.02)


@pytest.mark.parametrize("method", [reports.ACCESS_LOGS, reports.LOAD_REPORTS], ids=["ALS", "LRS"])
def test_flood_is_sampled_and_delays_no_heartbeat(cluster: SecuredCluster, method: str) -> None:
    provider = cluster.enter_context(socket.create_server(("127.1.0.1", 0)))
    host, port = provider.getsockname()
    registry = cluster.enter_context(waypost.connect(admin_at(cluster, "a")))
    cluster.enter_context(registry.register("orders", host=host, port=port, version="1", ttl=2))

    def flood_and_check_partial() -> bool:
        flood(cluster, method, port, seconds=10)
        return bool(traffic_of(cluster)["is_partial"])

    (registered,) = registry.resolve("orders").records
    # The figures appear only after their slot has closed. The flood continues meanwhile, because a
    # node on a busy machine may get too little CPU time to reach its budget at first.
    poll_until(flood_and_check_partial)

    # A late heartbeat would have made the instance suspect, and changed its revision.
    assert registry.resolve("orders", consistency="linearizable").records == (registered,)
