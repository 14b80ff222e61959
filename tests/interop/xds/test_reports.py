"""Rollouts on three secured nodes judge a version by the reports of real xDS clients."""

import contextlib
import json
import socket
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from websockets.sync.client import connect
from websockets.sync.server import serve

import waypost
from benchmarks.checks import cpu_s
from tests.support.clients.xds import reports
from tests.support.clients.xds.programs import (
    GRPC_CLIENTS,
    Caller,
    SecuredDocumentedEnvoy,
    python_client,
)
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.ports import free_ports
from tests.support.waiting import poll_until

ROLLBACK_S = 60
pytestmark = pytest.mark.timeout(600)  # The first run installs the clients.


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path) as cluster:
        yield cluster


def start_envoy(cluster: SecuredCluster, *listeners: object) -> SecuredDocumentedEnvoy:
    directory = cluster.directory / "envoy"
    envoy = SecuredDocumentedEnvoy(
        directory, cluster.xds_tls, cluster.ca, cluster.token, *listeners
    )
    return cluster.enter_context(envoy)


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


def admin_at(cluster: SecuredCluster, node: str) -> str:
    return f"{cluster.admin.partition('@')[0]}@{cluster.nodes[node].address}"


def traffic_of(cluster: SecuredCluster, service: str = "orders") -> dict[str, Any]:
    """Return the traffic of a service as node c knows it."""
    traffic: dict[str, Any] = json.loads(
        cluster.run("top", service, "--server", admin_at(cluster, "c"))
    )
    return traffic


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
def test_good_version_is_promoted(cluster: SecuredCluster, kind: str) -> None:
    _, _, caller = start_versions(cluster, kind)
    # No provider reports, so the client's good calls count only if it has reported before.
    poll_until(lambda: caller.call(5) and traffic_of(cluster)["current"], caller.log)

    status = roll_out(cluster, caller, "--hold", "5s")

    assert status["state"] == "completed"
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


def cpu_during(cluster: SecuredCluster, action: Callable[[], object]) -> dict[str, float]:
    """Return the CPU seconds that each node uses while a function runs."""
    pids = {name: node.process.pid for name, node in cluster.nodes.items()}
    before_s = {name: cpu_s(pid) for name, pid in pids.items()}
    action()
    return {name: cpu_s(pid) - before_s[name] for name, pid in pids.items()}


def quick_provider(port: int) -> dict[str, Any]:
    """Return an Envoy listener that responds by itself, which is cheaper than any Python server."""
    filters = "type.googleapis.com/envoy.extensions.filters"
    response = {"status": 200, "body": {"inline_string": "quick"}}
    routes = [{"match": {"prefix": ""}, "direct_response": response}]
    manager = {
        "@type": f"{filters}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "quick",
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        "http_filters": [
            {"name": "router", "typed_config": {"@type": f"{filters}.http.router.v3.Router"}}
        ],
    }
    return {
        "address": {"socket_address": {"address": "127.0.0.1", "port_value": port}},
        "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
    }


@pytest.fixture
def quick_envoy(cluster: SecuredCluster) -> SecuredDocumentedEnvoy:
    """Provide an Envoy that is also the five instances of ``orders``."""
    ports = free_ports(5)
    for port in ports:
        cluster.register("orders", f"i-{port}", port, "--version", "1")
    envoy = start_envoy(cluster, *map(quick_provider, ports))
    poll_until(lambda: envoy.call(1) == {"quick": 1}, envoy.log)
    return envoy


def send_requests(envoy: SecuredDocumentedEnvoy, *, rate: int, seconds: int) -> None:
    """Send ``rate * seconds`` requests, which may take longer on a busy machine."""
    request = b"GET /orders/12345?view=full HTTP/1.1\r\nHost: shop\r\nUser-Agent: %s\r\n\r\n"
    host, _, port = envoy.address.partition(":")
    began_s = time.monotonic()
    with socket.create_connection((host, int(port)), timeout=30) as connection:
        for batch in range(rate * seconds // 50):
            time.sleep(max(0, began_s + batch * 50 / rate - time.monotonic()))
            connection.sendall(request % (b"x" * 110) * 50)
            received = b""
            while received.count(b"quick") < 50:
                received += connection.recv(1 << 16) or pytest.fail(envoy.log())


def test_logs_cost_a_node_a_fraction_of_what_envoy_spends(
    cluster: SecuredCluster, quick_envoy: SecuredDocumentedEnvoy
) -> None:
    """The logs cost about 11% of Envoy's CPU time, even on a slow or busy machine."""
    idle_s = cpu_during(cluster, lambda: time.sleep(5))
    before_s = cpu_s(quick_envoy.process.pid)

    used_s = cpu_during(cluster, lambda: send_requests(quick_envoy, rate=2_000, seconds=15))

    envoy_s = cpu_s(quick_envoy.process.pid) - before_s
    # Only one node reads the logs. The others show how much it would have used without them.
    *others, reader = sorted(used_s, key=lambda name: used_s[name] / idle_s[name])
    scale = sum(used_s[name] for name in others) / sum(idle_s[name] for name in others)
    logs_s = used_s[reader] - scale * idle_s[reader]
    print(f"The logs of 30,000 requests took {logs_s:.2f} s, and Envoy took {envoy_s:.2f} s.")
    # A slow node skips the logs that exceed its budget, so compare the cost of one request.
    poll_until(
        lambda: logs_s * 30_000 <= 0.2 * envoy_s * counted_calls(cluster),
        lambda: f"{counted_calls(cluster):.0f} calls are counted",
    )
    poll_until(lambda: traffic_of(cluster)["is_partial"] or has_counted(cluster, 30_000))


def test_logs_within_the_budget_are_counted_completely(
    cluster: SecuredCluster, quick_envoy: SecuredDocumentedEnvoy
) -> None:
    send_requests(quick_envoy, rate=500, seconds=10)

    poll_until(lambda: has_counted(cluster, 5_000), lambda: traffic_of(cluster)["current"])
    assert not traffic_of(cluster)["is_partial"]


def counted_calls(cluster: SecuredCluster) -> float:
    traffic = traffic_of(cluster)
    return float(sum(filter(None, traffic["series"]["rate"])) * traffic["step_ms"] / 1000)


def has_counted(cluster: SecuredCluster, calls: int) -> bool:
    return counted_calls(cluster) == pytest.approx(calls, rel=0.02)


@pytest.mark.parametrize("method", [reports.ACCESS_LOGS, reports.LOAD_REPORTS], ids=["ALS", "LRS"])
def test_flood_is_bounded_and_delays_no_heartbeat(cluster: SecuredCluster, method: str) -> None:
    seconds, node = 10, cluster.nodes["a"]
    provider = cluster.enter_context(socket.create_server(("127.1.0.1", 0)))
    host, port = provider.getsockname()
    messages = [reports.load_report({"orders": [reports.locality("1", 1)] * n}) for n in (1, 8_000)]
    if method == reports.ACCESS_LOGS:
        entry = reports.entry(reports.ATTEMPT, port=port)
        messages = [reports.access_logs(*[entry] * n) for n in (1, 3_000)]
    credentials = grpc.ssl_channel_credentials(cluster.ca.read_bytes())
    channel = cluster.enter_context(grpc.secure_channel(cluster.xds_tls[0], credentials))
    registry = cluster.enter_context(waypost.connect(admin_at(cluster, "a")))
    cluster.enter_context(registry.register("orders", host=host, port=port, version="1", ttl=2))

    def flood(message: bytes) -> None:
        metadata = (("x-consul-token", cluster.token),)
        stream = channel.stream_stream(method)
        with contextlib.suppress(grpc.RpcError):
            list(stream(iter(lambda: message, None), metadata=metadata, timeout=seconds))

    def flood_and_check_partial() -> bool:
        before_s = cpu_s(node.process.pid)
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(flood, messages * 8))
        shares.append((cpu_s(node.process.pid) - before_s) / seconds)
        return bool(traffic_of(cluster)["is_partial"])

    (registered,) = registry.resolve("orders").records
    shares: list[float] = []
    # The figures appear only after their slot has closed. The flood continues meanwhile, because a
    # node on a busy machine may get too little CPU time to reach its budget at first.
    poll_until(flood_and_check_partial, lambda: f"The node used these shares of a core: {shares}")

    assert max(shares) < 0.4
    # A late heartbeat would have made the instance suspect, and changed its revision.
    assert registry.resolve("orders", consistency="linearizable").records == (registered,)
