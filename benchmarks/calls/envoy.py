"""Envoy as a consumer's sidecar: it accepts plain HTTP, balances, retries and originates TLS.

The setup favors Envoy. It has one worker, a static list of instances, no access log and no second
proxy in front of the instances. All instances also accept each other's TLS session tickets.
"""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator
from typing import Any, NamedTuple

from benchmarks.calls.deployment import HOSTS, HTTP, Deployment, Listener
from benchmarks.calls.programs import envoy_program
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Processes
from waypost._base.net.free_ports import free_ports


class Sidecar(NamedTuple):
    pid: int
    port: int

    def listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def call(self, count: int) -> bool:
        """Make calls that are not measured, and return whether Envoy accepted the connection."""
        with (
            contextlib.suppress(ConnectionRefusedError),
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, 30)) as client,
        ):
            for _ in range(count):
                client.request("GET", "/")
                client.getresponse().read()
            return True
        return False


def sidecar(
    deployment: Deployment, listener: Listener, size: int
) -> contextlib.AbstractContextManager[Sidecar]:
    return _running(deployment, _cluster(deployment, listener, size), {})


@contextlib.contextmanager
def mutual_tls_pair(deployment: Deployment) -> Iterator[tuple[Sidecar, Sidecar]]:
    """Run the sidecars of a caller and of one instance, which both parse HTTP as in a mesh."""
    certificate, key = {"filename": deployment.certificate}, {"filename": deployment.key}
    context = {
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
        "validation_context": {"trusted_ca": certificate},
    }
    chain = _tls("Downstream", common_tls_context=context, require_client_certificate=True)
    cluster = _cluster(deployment, HTTP, 1)
    with _running(deployment, cluster, chain) as inner:
        cluster |= _tls("Upstream", common_tls_context=context)
        with _running(deployment, cluster | _assignment([("127.0.0.1", inner.port)]), {}) as outer:
            yield outer, inner


@contextlib.contextmanager
def _running(
    deployment: Deployment, cluster: dict[str, Any], chain: dict[str, Any]
) -> Iterator[Sidecar]:
    (port,) = free_ports(1)
    resources = {"listeners": [_listener(port, chain)], "clusters": [cluster]}
    with Processes() as processes:
        (processes.directory / "envoy.json").write_text(json.dumps({"static_resources": resources}))
        options = "-c envoy.json --concurrency 1 --log-level warning --disable-hot-restart"
        program = envoy_program(deployment.directory)
        envoy = Sidecar(processes.start(program, *options.split()).pid, port)
        wait_for(envoy.listens, "Envoy")
        yield envoy


def _listener(port: int, chain: dict[str, Any]) -> dict[str, Any]:
    retries = {"retry_on": "connect-failure,reset,gateway-error", "num_retries": 2}
    route = {"match": {"prefix": "/"}, "route": {"cluster": "service", "retry_policy": retries}}
    manager = _typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="outbound",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        http_filters=[{"name": "router", "typed_config": _typed("filters.http.router.v3.Router")}],
    )
    chain = chain | {"filters": [{"name": "http", "typed_config": manager}]}
    return _address("127.0.0.1", port) | {"filter_chains": [chain]}


def _cluster(deployment: Deployment, listener: Listener, size: int) -> dict[str, Any]:
    kind = "upstreams.http.v3.HttpProtocolOptions"
    version = "http2" if listener.scheme == "grpc" else "http"
    options = _typed(
        kind,
        # Close before the instance does, or a request could be lost.
        common_http_protocol_options={"idle_timeout": f"{listener.idle_s - 1}s"},
        explicit_http_config={f"{version}_protocol_options": {}},
    )
    cluster = {
        "name": "service",
        "lb_policy": "LEAST_REQUEST",
        "outlier_detection": {},
        **_assignment([(host, deployment.ports[listener]) for host in HOSTS[:size]]),
        "typed_extension_protocol_options": {f"envoy.extensions.{kind}": options},
    }
    if listener.scheme == "https":
        cluster |= _tls(
            "Upstream",
            sni=listener.service(size),
            auto_sni_san_validation=True,
            common_tls_context={
                "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
                "validation_context": {"trusted_ca": {"filename": deployment.certificate}},
            },
        )
    return cluster


def _assignment(addresses: list[tuple[str, int]]) -> dict[str, Any]:
    group = {"lb_endpoints": [{"endpoint": _address(*each)} for each in addresses]}
    return {"load_assignment": {"cluster_name": "service", "endpoints": [group]}}


def _tls(side: str, **fields: object) -> dict[str, Any]:
    context = _typed(f"transport_sockets.tls.v3.{side}TlsContext", **fields)
    return {"transport_socket": {"name": "tls", "typed_config": context}}


def _typed(kind: str, **fields: object) -> dict[str, Any]:
    return {"@type": f"type.googleapis.com/envoy.extensions.{kind}", **fields}


def _address(host: str, port: int) -> dict[str, Any]:
    return {"address": {"socket_address": {"address": host, "port_value": port}}}
