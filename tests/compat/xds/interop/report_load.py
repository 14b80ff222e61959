"""Send many xDS reports to a cluster and read the counts, for the tests and the benchmark."""

import contextlib
import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from tests.support.clients.xds import reports
from tests.support.clients.xds.programs import (
    SecuredDocumentedEnvoy,
)
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.ports import free_ports
from tests.support.waiting import poll_until


def start_envoy(cluster: SecuredCluster, *listeners: object) -> SecuredDocumentedEnvoy:
    directory = cluster.directory / "envoy"
    envoy = SecuredDocumentedEnvoy(
        directory, cluster.xds_tls, cluster.ca, cluster.token, *listeners
    )
    return cluster.enter_context(envoy)


def admin_at(cluster: SecuredCluster, node: str) -> str:
    return f"{cluster.admin.partition('@')[0]}@{cluster.nodes[node].address}"


def traffic_of(cluster: SecuredCluster, service: str = "orders") -> dict[str, Any]:
    """Return the traffic of a service as node c knows it."""
    traffic: dict[str, Any] = json.loads(
        cluster.run("describe", service, "--server", admin_at(cluster, "c"))
    )["traffic_details"]
    return traffic


def counted_calls(cluster: SecuredCluster) -> float:
    traffic = traffic_of(cluster)
    return float(sum(filter(None, traffic["series"]["rate"])) * traffic["step_ms"] / 1000)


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


def start_quick_envoy(cluster: SecuredCluster) -> SecuredDocumentedEnvoy:
    """Start an Envoy that is also the five instances of ``orders``."""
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


def flood(cluster: SecuredCluster, method: str, port: int, seconds: int) -> None:
    """Send reports about a port of ``orders`` to node a on 16 streams, as fast as it reads them."""
    messages = [reports.load_report({"orders": [reports.locality("1", 1)] * n}) for n in (1, 8_000)]
    if method == reports.ACCESS_LOGS:
        entry = reports.entry(reports.ATTEMPT, port=port)
        messages = [reports.access_logs(*[entry] * n) for n in (1, 3_000)]
    credentials = grpc.ssl_channel_credentials(cluster.ca.read_bytes())

    def send(message: bytes) -> None:
        metadata = (("x-consul-token", cluster.token),)
        stream = channel.stream_stream(method)
        with contextlib.suppress(grpc.RpcError):
            list(stream(iter(lambda: message, None), metadata=metadata, timeout=seconds))

    channel = grpc.secure_channel(cluster.xds_tls[0], credentials)
    with channel, ThreadPoolExecutor(16) as pool:
        list(pool.map(send, messages * 8))
