"""Real clients that know neither splits nor weights stop calling a version after a rollback."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.consul.programs import Traefik
from tests.support.clients.eureka.programs import CLIENTS, expect_instances
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.processes import Cli

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),  # The first run downloads and compiles the clients.
]
BLUE, GREEN = "http://127.0.0.1:8001", "http://127.0.0.1:8002"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.mark.parametrize("mode", ["watch", "poll"])
@pytest.mark.needs("agent")
def test_traefik_with_the_consul_catalog(
    cluster: SecuredCluster, mode: str, tmp_path: Path
) -> None:
    cluster.register(mode, "blue", 8001, "--version", "1")
    cluster.register(mode, "green", 8002, "--version", "2")
    with Traefik(tmp_path / "traefik", cluster.agent["http"], watches=mode == "watch") as traefik:
        traefik.expect(mode, BLUE, GREEN)
        cluster.run("split", mode, "1=100", "2=0")
        traefik.expect(mode, BLUE)
        cluster.run("split", mode, "1=90", "2=10")
        traefik.expect(mode, BLUE, GREEN)
        cluster.run("split", mode, "2=100")
        traefik.expect(mode, GREEN)
        cluster.run("deregister", mode, "green")
        traefik.expect(mode, BLUE)


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.needs("eureka")
def test_eureka_client_as_a_consumer_and_as_a_spare(kind: str, tmp_path: Path) -> None:
    cli = Cli(tmp_path)
    with cli.serve() as node:

        def run(*arguments: str) -> str:
            return cli.run(*arguments, server=node.address).out

        for port, version in enumerate(("blue", "green"), 8001):
            where = "--id", version, "--host", "127.0.0.1", "--port", str(port)
            run("register", "shop", *where, "--version", version, "--ttl", "0")
        url = f"http://{node.http}/eureka"
        with CLIENTS[kind](tmp_path / "client", url, "shop", "own", "9000") as client:
            expect_instances(client, "SHOP", {"blue": "UP", "green": "UP", "own": "UP"})

            run("split", "shop", "blue=100")
            expect_instances(client, "SHOP", {"blue": "UP", "green": "UNKNOWN", "own": "UNKNOWN"})
            before = cli.run("resolve", "shop", "--health", "any", server=node.address).json
            run("split", "shop", "green=100")  # This leaves the hash code unchanged.
            expect_instances(client, "SHOP", {"blue": "UNKNOWN", "green": "UP", "own": "UNKNOWN"})
            run("split", "shop", "--remove")
            expect_instances(client, "SHOP", {"blue": "UP", "green": "UP", "own": "UP"})

            after = cli.run("resolve", "shop", "--health", "any", server=node.address).json
            assert after["instances"] == before["instances"]  # The client did not register again.
