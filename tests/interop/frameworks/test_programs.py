"""Real frameworks use three secured nodes, with the settings in compat/frameworks.md."""

import contextlib
import os
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.certificates import Certificates
from tests.support.clients.program import START_TIMEOUT_S, Program
from tests.support.clients.xds.secured_cluster import HOSTS, SecuredCluster
from tests.support.downloads import go_program, installed, java_class_path
from tests.support.ports import free_port
from tests.support.processes import run_process
from tests.support.waiting import TIMEOUT_S, poll_until

# The first run downloads and compiles the programs.
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
    pytest.mark.needs("consul"),
]
HERE = Path(__file__).parent
GO_KIT = "github.com/go-kit/kit@v0.13.0", "github.com/hashicorp/consul/api@v1.35.0"
STORE_PASSWORD = "changeit"
SPRING_TIMEOUT_S = 35 + TIMEOUT_S
"""Spring caches a lookup for 35 s by default."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path) as cluster:
        yield cluster


def java(source: Path, *options: str) -> list[str]:
    class_path = java_class_path(source.with_name("pom.xml"), source)
    small = "-Xmx200m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"
    return ["java", *small, *options, "-cp", class_path, source.stem]


def trust_store(cluster: SecuredCluster, *more_cas: str) -> str:
    """Create a Java trust store with the cluster's CA, and return its path."""
    store = str(cluster.directory / "trust.p12")
    keytool = installed("keytool", "default-jdk-headless"), "-importcert", "-noprompt"
    for ca in (cluster.ca, *more_cas):
        where = "-keystore", store, "-storepass", STORE_PASSWORD
        result = run_process([*keytool, *where, "-alias", ca, "-file", ca])
        assert result.code == 0, result
    return store


def healthy(cluster: SecuredCluster, service: str) -> list[Any]:
    result = cluster.cli.run("resolve", service, "--health", "passing", server=cluster.admin)
    return result.json["instances"] if result.code == 0 else []


def start_orders(cluster: SecuredCluster, *versions: str) -> str:
    """Start a Python TLS service once per version, and return the path of its CA."""
    certificates = Certificates(cluster.directory / "certificates")
    server = cluster.allow("orders", "--register", "orders")
    uvicorn = [sys.executable, "-m", "uvicorn", "tests.support.deploys.asgi:app", "--no-access-log"]
    uvicorn += ["--ssl-certfile", certificates.path("server.crt")]
    uvicorn += ["--ssl-keyfile", certificates.path("server.key")]
    for version in versions:
        env = {"WAYPOST_VERSION": version}
        cluster.enter_context(
            cluster.cli.start("--port", str(free_port()), command=uvicorn, server=server, env=env)
        )
    poll_until(lambda: len(healthy(cluster, "orders")) == len(versions))
    return certificates.path("ca.crt")


@contextlib.contextmanager
def spring_gateway(cluster: SecuredCluster, ca: str, *more: str) -> Generator[httpx.Client]:
    """Start a gateway, wait until its own health check passes, and yield a client for it."""
    port = free_port()
    token = cluster.allow("gateway", "--register", "gateway", "--resolve", "*").partition("@")[0]
    command = java(
        HERE / "spring/Gateway.java",
        f"-Djavax.net.ssl.trustStore={trust_store(cluster, ca)}",
        f"-Djavax.net.ssl.trustStorePassword={STORE_PASSWORD}",
    )
    command += [
        "--spring.cloud.consul.scheme=https",
        f"--spring.cloud.consul.host={HOSTS['b']}",
        f"--spring.cloud.consul.port={cluster.https_port}",
        f"--spring.cloud.consul.discovery.acl-token={token}",
        # The application's name and its own address, which keeps the traffic on loopback.
        "--spring.application.name=gateway",
        "--spring.cloud.consul.discovery.hostname=127.0.0.1",
        "--server.address=127.0.0.1",
        f"--server.port={port}",
    ]
    with (
        Program(cluster.directory / "gateway", [*command, *more]) as gateway,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT_S) as client,
    ):
        gateway.process.expect(
            lambda: "Started Gateway" in gateway.whole_log(),
            "it has started",
            timeout_s=START_TIMEOUT_S,
        )
        health = client.get("/actuator/health")
        assert health.json()["status"] == "UP", gateway.log()
        gateway.process.expect(lambda: healthy(cluster, "gateway"), "its check passes")
        yield client


def call_orders(gateway: httpx.Client, count: int) -> Counter[str]:
    """Count the calls by version. Fail if the gateway itself responds, as after a TLS error."""
    bodies = [gateway.get("/orders/").json() for _ in range(count)]
    assert all(isinstance(body, list) for body in bodies), bodies
    return Counter(version for version, _uptime in bodies)


def test_spring_gateway_calls_tls_and_obeys_a_rollback_and_a_drain(cluster: SecuredCluster) -> None:
    with spring_gateway(cluster, start_orders(cluster, "1", "2", "faulty")) as gateway:

        def expect(*versions: str) -> None:
            poll_until(
                lambda: set(call_orders(gateway, 6)) == set(versions),
                lambda: call_orders(gateway, 6),
                timeout_s=SPRING_TIMEOUT_S,
            )

        expect("1", "2", "faulty")
        ids = {instance["version"]: instance["id"] for instance in healthy(cluster, "orders")}
        cluster.run("drain", "orders", ids["2"])
        expect("1", "faulty")

        # The provider reports its failed calls, so the registry rejects the version.
        cluster.run("rollout", "orders", "--to", "faulty", "--no-wait")
        expect("1")
        assert call_orders(gateway, 100) == {"1": 100}
        rollout = cluster.cli.run("rollout", "status", "orders", server=cluster.admin)
        assert rollout.json["state"] == "rolled_back"


def test_weighted_spring_gateway_follows_a_split(cluster: SecuredCluster) -> None:
    ca = start_orders(cluster, "1", "2", "2")
    cluster.run("split", "orders", "1=90", "2=10")
    weighted = "--spring.cloud.loadbalancer.configurations=weighted"
    with spring_gateway(cluster, ca, weighted) as gateway:
        calls = call_orders(gateway, 1_000)

    print(calls)
    assert calls == pytest.approx({"1": 900, "2": 100}, abs=30)


def go_kit(cluster: SecuredCluster) -> Program:
    env = os.environ | {
        "CONSUL_HTTP_ADDR": f"https://{HOSTS['b']}:{cluster.https_port}",
        "CONSUL_HTTP_TOKEN": cluster.token,
        "CONSUL_CACERT": str(cluster.ca),
    }
    command = [go_program(HERE / "go_kit.go", *GO_KIT), "orders"]
    return Program(cluster.directory / "go-kit", command, env=env, is_interactive=True)


def stork(cluster: SecuredCluster) -> Program:
    command = [*java(HERE / "stork/Picker.java"), "orders", HOSTS["b"], str(cluster.https_port)]
    command += [cluster.token, trust_store(cluster), STORE_PASSWORD]
    return Program(cluster.directory / "stork", command, is_interactive=True)


@pytest.mark.parametrize("start", [go_kit, stork])
def test_balancer_ignores_shares_but_obeys_a_rollback_and_a_drain(
    start: Callable[[SecuredCluster], Program], cluster: SecuredCluster
) -> None:
    for port, version in {8001: "1", 8002: "1", 8003: "2"}.items():
        cluster.register("orders", str(port), port, "--version", version)
    cluster.run("split", "orders", "1=90", "2=10")
    with start(cluster) as balancer:

        def expect(picks: dict[int, int]) -> None:
            poll_until(
                lambda: Counter(balancer.command("pick") for _ in range(12)) == picks, balancer.log
            )

        expect({8001: 4, 8002: 4, 8003: 4})
        cluster.run("split", "orders", "1=100")
        expect({8001: 6, 8002: 6})
        cluster.run("drain", "orders", "8002")
        expect({8001: 12})
