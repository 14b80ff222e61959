"""Tests for the Kubernetes sync, with a real API server and the real EndpointSlice controller."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.compat.sync.interop.servers import Kubernetes, Provider, Waypost, run_sync, sync_of
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

CORE = "/api/v1/namespaces/default"
MERGE = {"Content-Type": "application/merge-patch+json"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with Kubernetes(tmp_path_factory.mktemp("kubernetes") / "api") as cluster, cluster.controller():
        cluster.request("POST", f"{CORE}/serviceaccounts", json={"metadata": {"name": "default"}})
        cluster.request("POST", "/api/v1/nodes", json={"metadata": {"name": "node"}})
        yield cluster


def add_pod(cluster: Kubernetes, app: str, number: int, **ports: int) -> None:
    named = [{"name": name, "containerPort": port} for name, port in ports.items()]
    pod = {
        "metadata": {"name": f"{app}-{number}", "labels": {"app": app}},
        "spec": {"nodeName": "node", "containers": [{"name": "c", "image": "c", "ports": named}]},
    }
    cluster.request("POST", f"{CORE}/pods", json=pod)
    status = {
        "phase": "Running",
        "podIP": f"192.0.2.{number}",
        "podIPs": [{"ip": f"192.0.2.{number}"}, {"ip": f"2001:db8::{number}"}],
        "conditions": [{"type": "Ready", "status": "True"}],
    }
    path = f"{CORE}/pods/{app}-{number}/status"
    cluster.request("PATCH", path, json={"status": status}, headers=MERGE)


def add_service(
    cluster: Kubernetes, name: str, app: str, ports: list[dict[str, object]], **spec: object
) -> None:
    spec |= {"selector": {"app": app}, "ports": ports}
    cluster.request("POST", f"{CORE}/services", json={"metadata": {"name": name}, "spec": spec})


def named(**ports: int) -> list[dict[str, object]]:
    return [{"name": name, "port": port} for name, port in ports.items()]


def addresses(node: Waypost, service: str) -> list[str]:
    return sorted(f"{each['host']} {each['port']}" for each in node.instances(service))


def test_services_resolve_to_their_main_port(cluster: Kubernetes, tmp_path: Path) -> None:
    pairs = [(80, 9090), (8000, 9090), (8080, 9090), (8080, 8081), (3000, 9100), (5000, 9102)]
    add_pod(cluster, "shop", 1)
    for number, (http, metrics) in enumerate(pairs):
        add_service(cluster, f"shop{number}", "shop", named(http=http, metrics=metrics))
    with Waypost(tmp_path / "node") as node, sync_of(cluster, node) as sync:
        poll_until(lambda: all(node.resolve(f"shop{n}") for n in range(len(pairs))), sync.log)
        for number, (http, metrics) in enumerate(pairs):
            (found,) = node.instances(f"shop{number}")
            assert (found["port"], found["ports"]) == (http, {"http": http, "metrics": metrics})


def test_ambiguous_service_is_skipped_until_fixed(cluster: Kubernetes, tmp_path: Path) -> None:
    add_pod(cluster, "queue", 2)
    with Waypost(tmp_path / "node") as node, sync_of(cluster, node, "--service", "queue") as sync:
        add_service(cluster, "queue", "queue", named(left=1000, right=2000))
        poll_until(lambda: "queue: The main port is ambiguous" in sync.log(), sync.log)
        assert node.resolve("queue") == []
        diff = run_sync(cluster, node, "diff", "--service", "queue")
        assert (diff.returncode, "ambiguous" in diff.stdout) == (5, True)

        ports = [*named(left=1000), {"name": "right", "port": 2000, "appProtocol": "grpc"}]
        change = {"spec": {"ports": ports}}
        cluster.request("PATCH", f"{CORE}/services/queue", json=change, headers=MERGE)
        poll_until(lambda: node.resolve("queue") == [2000], sync.log)


def test_dual_stack_pod_is_one_instance(cluster: Kubernetes, tmp_path: Path) -> None:
    add_pod(cluster, "dual", 3)
    add_service(cluster, "dual", "dual", [{"port": 80}], ipFamilyPolicy="RequireDualStack")
    add_service(cluster, "six", "dual", [{"port": 80}], ipFamilies=["IPv6"])
    poll_until(lambda: cluster.resolve("dual") == [80, 80])
    with Waypost(tmp_path / "node") as node, sync_of(cluster, node) as sync:
        poll_until(lambda: addresses(node, "six") == ["2001:db8::3 80"], sync.log)
        poll_until(lambda: addresses(node, "dual") == ["192.0.2.3 80"], sync.log)
        add_pod(cluster, "dual", 4)
        poll_until(lambda: addresses(node, "dual") == ["192.0.2.3 80", "192.0.2.4 80"], sync.log)


def test_pod_without_the_main_port_is_skipped(cluster: Kubernetes, tmp_path: Path) -> None:
    add_pod(cluster, "mixed", 5, web=8080)
    add_pod(cluster, "mixed", 6)
    ports = [{"name": "http", "port": 80, "targetPort": "web"}, *named(metrics=9090)]
    add_service(cluster, "mixed", "mixed", ports)
    with Waypost(tmp_path / "node") as node, sync_of(cluster, node) as sync:
        poll_until(lambda: "The pod has no port 'http'" in sync.log(), sync.log)
        poll_until(lambda: addresses(node, "mixed") == ["192.0.2.5 8080"], sync.log)
    cluster.request("DELETE", f"{CORE}/pods/mixed-6", params={"gracePeriodSeconds": 0})


def test_copy_keeps_its_named_ports(cluster: Kubernetes, tmp_path: Path) -> None:
    with Waypost(tmp_path / "node") as node, sync_of(node, cluster) as sync:
        node.register(Provider("orders", 8080), ports={"metrics": 9090})
        poll_until(lambda: bool(cluster.resolve("orders")), sync.log)
        query = {"labelSelector": "kubernetes.io/service-name=orders"}
        (found,) = cluster.request("GET", cluster.slices(), params=query)["items"]
        assert {port["name"]: port["port"] for port in found["ports"]} == {
            "": 8080,
            "metrics": 9090,
        }
        assert run_sync(node, cluster, "diff").returncode == 0


@pytest.mark.needs("consul")
def test_namespaces_keep_their_services_apart(cluster: Kubernetes, tmp_path: Path) -> None:
    ports = {"blue": 81, "green": 82}
    with Waypost(tmp_path / "node") as node, ExitStack() as syncs:
        for name, port in ports.items():
            cluster.request("POST", "/api/v1/namespaces", json={"metadata": {"name": name}})
            cluster.register(Provider("web", port), name)
            node.register(Provider(f"db.service.{name}.ns", port))
            url = cluster.url.replace("/default?", f"/{name}?").removesuffix("&flat=true")
            source = SimpleNamespace(url=url, port=port, directory=node.directory)
            syncs.enter_context(sync_of(source, node, "--both-ways"))
        for name, port in ports.items():
            poll_until(lambda n=name, p=port: node.resolve(f"web.service.{n}.ns") == [p])
            poll_until(lambda n=name, p=port: cluster.resolve("db", n) == [p])
            (found,) = node.http.get(f"/v1/health/service/web.service.{name}.ns").json()
            assert found["Service"]["Port"] == port
        assert node.resolve("web") == []
