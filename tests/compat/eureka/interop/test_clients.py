"""Unmodified Eureka clients register and discover services, and survive a leader failure."""

import asyncio
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from tests.interop.rest_client import Api
from tests.support.clients.eureka.programs import (
    CLIENTS,
    expect_instances,
    java_client,
    js_client,
    python_client,
    servers,
)
from tests.support.clients.prometheus import Scraped
from tests.support.odd_instances import INSTANCES
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


def expect_health(api: Api, service: str, instance_id: str, expected: str) -> None:
    poll_until(
        lambda: api.instances(service).get(instance_id, {}).get("health") == expected,
        lambda: api.instances(service),
    )


@pytest.mark.parametrize("kind", CLIENTS)
def test_client_registers_and_follows_changes(
    cluster: ClusterProcesses, api: Api, tmp_path: Path, kind: str
) -> None:
    api.register("billing", "b-1", port=9001, zone="z")
    start = CLIENTS[kind]
    with start(tmp_path / "client", servers(cluster), "shop", "shop-host", "9000") as client:
        expect_instances(client, "billing", {"b-1": "UP"})
        expect_health(api, "shop", "shop-host", "passing")
        shop = api.instances("shop")["shop-host"]
        assert (shop["host"], shop["port"]) == ("127.0.0.1", 9000)
        expect_instances(client, "SHOP", {"shop-host": "UP"})

        api.register("billing", "b-2", port=9002)
        expect_instances(client, "billing", {"b-1": "UP", "b-2": "UP"})
        api.set_health("billing", "b-1", "critical")
        expect_instances(client, "billing", {"b-1": "DOWN", "b-2": "UP"})
        api.set_health("billing", "b-1", "warning")
        expect_instances(client, "billing", {"b-1": "UP", "b-2": "UP"})
        api.set_health("billing", "b-2", "draining")
        expect_instances(client, "billing", {"b-1": "UP", "b-2": "OUT_OF_SERVICE"})
        api.deregister("billing", "b-2")
        expect_instances(client, "billing", {"b-1": "UP"})
        api.register("billing", "b-2", port=9002)
        expect_instances(client, "billing", {"b-1": "UP", "b-2": "UP"})

        api.deregister("shop", "shop-host")  # The next heartbeat makes it register again.
        expect_health(api, "shop", "shop-host", "passing")

        client.leave()
        poll_until(lambda: api.instances("shop") == {})


# The clients share one test, because each must outlast two leases.
def test_registrations_survive_the_loss_of_the_leader(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    leader = asyncio.run(cluster.leader())
    nodes = servers(cluster, first=leader.name, root="/eureka/v2")
    api.register("billing", "b-1")
    with ExitStack() as stack:
        clients = {
            f"shop-{kind}": stack.enter_context(
                start(tmp_path / kind, nodes, f"shop-{kind}", "shop-host", "9000")
            )
            for kind, start in CLIENTS.items()
        }
        incarnations: dict[str, str] = {}
        for app, client in clients.items():
            expect_instances(client, "billing", {"b-1": "UP"})
            expect_health(api, app, "shop-host", "passing")
            incarnations[app] = api.instances(app)["shop-host"]["incarnation"]
        # The Python client fails over correctly only after it has fetched all services.
        for client in clients.values():
            for app in clients:
                expect_instances(client, app, {"shop-host": "UP"})

        leader.kill()
        api.register("billing", "b-2", port=9002)
        for client in clients.values():
            expect_instances(client, "billing", {"b-1": "UP", "b-2": "UP"})
        deadline = time.monotonic() + 8  # Two leases must elapse.
        while time.monotonic() < deadline:
            for app, client in clients.items():
                shop = api.instances(app).get("shop-host", {})
                assert shop.get("health") == "passing", (app, shop, client.log())
            time.sleep(0.5)  # This paces the samples.
        for app, client in clients.items():
            assert api.instances(app)["shop-host"]["incarnation"] == incarnations[app], client.log()

        app, client = next(iter(clients.items()))
        client.process.kill()
        poll_until(lambda: all(each["suspect"] for each in api.instances(app).values()))


@pytest.mark.prove
def test_status_override_lasts_until_it_is_removed(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with python_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        expect_health(api, "shop", "s-1", "passing")

        client.command("status OUT_OF_SERVICE")
        expect_health(api, "shop", "s-1", "draining")
        expect_instances(client, "shop", {"s-1": "OUT_OF_SERVICE"})
        client.command("status UP")
        expect_health(api, "shop", "s-1", "passing")
        client.command("status DOWN")
        expect_health(api, "shop", "s-1", "critical")
        client.command("no-status")
        expect_health(api, "shop", "s-1", "passing")  # A rejected heartbeat made it register.


@pytest.mark.prove
def test_no_status_override_outlives_a_restart(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    urls = servers(cluster)
    for run in range(3):
        with python_client(tmp_path / f"client-{run}", urls, "shop", "s-1", "9000") as client:
            expect_instances(client, "shop", {"s-1": "UP"})
            if run == 0:
                client.command("status OUT_OF_SERVICE")
            else:
                # The operator connects from an address other than the instance's.
                transport = httpx.HTTPTransport(local_address="127.1.0.9")
                with httpx.Client(transport=transport) as operator:
                    url = f"{urls.split(',')[0].rstrip('/')}/apps/SHOP/s-1/status"
                    operator.put(url, params={"value": "OUT_OF_SERVICE"}).raise_for_status()
            expect_health(api, "shop", "s-1", "draining")
            client.leave()
            poll_until(lambda: api.instances("shop") == {})


def test_java_client_reports_status_and_fetches_deltas(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with java_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        expect_health(api, "shop", "s-1", "passing")
        expect_instances(client, "shop", {"s-1": "UP"})
        for output, health in (
            ("DOWN", "critical"),
            ("OUT_OF_SERVICE", "draining"),
            ("UP", "passing"),
        ):
            client.command(f"report {output}")
            expect_health(api, "shop", "s-1", health)
            expect_instances(client, "shop", {"s-1": output})
        full_fetches = client.log().count("Getting all instance registry info")
        api.register("billing", "b-1")
        expect_instances(client, "billing", {"b-1": "UP"})
        assert client.log().count("Getting all instance registry info") == full_fetches


def test_python_client_calls_a_rest_provider(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with Scraped() as provider:
        api.register("billing", "b-1", port=provider.port)
        with python_client(tmp_path / "client", servers(cluster), "shop", "s", "9000") as client:
            assert client.command("call billing") == "orders_served 42\n"


def test_js_client_follows_deltas(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    arguments = servers(cluster), "shop", "shop-host", "9000", "delta"
    with js_client(tmp_path / "client", *arguments) as client:
        expect_instances(client, "SHOP", {"shop-host": "UP"})

        api.register("billing", "b-1")
        expect_instances(client, "billing", {"b-1": "UP"})
        api.set_health("billing", "b-1", "critical")
        expect_instances(client, "billing", {"b-1": "DOWN"})
        api.deregister("billing", "b-1")
        expect_instances(client, "billing", {})


@pytest.mark.prove
def test_java_client_reads_a_registry_with_odd_instances(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    for odd in INSTANCES:
        api.register(quote(odd.service, safe=""), odd.id, meta=odd.meta, checks=[])
    api.register("billing", "b-1")

    with java_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        expect_instances(client, "billing", {"b-1": "UP"})
