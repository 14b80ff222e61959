"""Unmodified Eureka clients register and discover services, and survive a leader failure."""

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from tests.interop.eureka.programs import (
    Client,
    java_client,
    js_client,
    python_client,
    servers,
)
from tests.interop.over_http import Api, eventually
from tests.interop.prometheus.program import Scraped
from tests.support.odd_instances import INSTANCES
from tests.support.process_cluster import ClusterProcesses

Start = Callable[..., Client]
CLIENTS: dict[str, Start] = {"py": python_client, "js": js_client, "java": java_client}


def sees(client: Client, app: str, expected: dict[str, str]) -> None:
    """Wait until it does."""
    eventually(
        lambda: client.see(app) == expected,
        lambda: f"{expected}, not {client.see(app)}\n{client.log()}",
    )


def health_is(api: Api, service: str, instance_id: str, expected: str) -> None:
    eventually(
        lambda: api.instances(service).get(instance_id, {}).get("health") == expected,
        lambda: api.instances(service),
    )


# It is slow: they ask once a second.
@pytest.mark.parametrize("kind", CLIENTS)
def test_a_client_registers_and_sees_what_comes_fails_drains_and_goes(
    cluster: ClusterProcesses, api: Api, tmp_path: Path, kind: str
) -> None:
    api.register("billing", "b-1", port=9001, zone="z")
    start = CLIENTS[kind]
    with start(tmp_path / "client", servers(cluster), "shop", "shop-host", "9000") as client:
        sees(client, "billing", {"b-1": "UP"})
        health_is(api, "shop", "shop-host", "passing")
        shop = api.instances("shop")["shop-host"]
        assert (shop["host"], shop["port"]) == ("127.0.0.1", 9000)
        sees(client, "SHOP", {"shop-host": "UP"})

        api.register("billing", "b-2", port=9002)
        sees(client, "billing", {"b-1": "UP", "b-2": "UP"})
        api.set_health("billing", "b-1", "critical")
        sees(client, "billing", {"b-1": "DOWN", "b-2": "UP"})
        api.set_health("billing", "b-1", "warning")
        sees(client, "billing", {"b-1": "UP", "b-2": "UP"})
        api.set_health("billing", "b-2", "draining")
        sees(client, "billing", {"b-1": "UP", "b-2": "OUT_OF_SERVICE"})
        api.deregister("billing", "b-2")
        sees(client, "billing", {"b-1": "UP"})
        api.register("billing", "b-2", port=9002)
        sees(client, "billing", {"b-1": "UP", "b-2": "UP"})

        api.deregister("shop", "shop-host")  # it hears of it by its next heartbeat
        health_is(api, "shop", "shop-host", "passing")

        client.leave()
        eventually(lambda: api.instances("shop") == {})


# It is slow: two leases, of all at once.
def test_a_client_keeps_its_registration_and_sees_more_while_the_leader_dies(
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
            sees(client, "billing", {"b-1": "UP"})
            health_is(api, app, "shop-host", "passing")
            incarnations[app] = api.instances(app)["shop-host"]["incarnation"]
        # The Python client can lose its server well only when it has caught up with all services.
        for client in clients.values():
            for app in clients:
                sees(client, app, {"shop-host": "UP"})

        leader.kill()
        api.register("billing", "b-2", port=9002)
        for client in clients.values():
            sees(client, "billing", {"b-1": "UP", "b-2": "UP"})
        deadline = time.monotonic() + 8  # two leases
        while time.monotonic() < deadline:
            for app, client in clients.items():
                shop = api.instances(app).get("shop-host", {})
                assert shop.get("health") == "passing", (app, shop, client.log())
            time.sleep(0.5)
        for app, client in clients.items():
            assert api.instances(app)["shop-host"]["incarnation"] == incarnations[app], client.log()

        # Kill only one client, because three that fall silent together would pause the eviction.
        app, client = next(iter(clients.items()))
        client.process.kill()
        eventually(lambda: api.instances(app) == {})


@pytest.mark.prove
def test_an_override_by_the_python_client_holds_until_it_is_removed(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with python_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        health_is(api, "shop", "s-1", "passing")

        client.command("status OUT_OF_SERVICE")
        health_is(api, "shop", "s-1", "draining")
        sees(client, "shop", {"s-1": "OUT_OF_SERVICE"})
        client.command("status UP")
        health_is(api, "shop", "s-1", "passing")
        client.command("status DOWN")
        health_is(api, "shop", "s-1", "critical")
        client.command("no-status")
        health_is(api, "shop", "s-1", "passing")  # it registered, as its heartbeat was told to


@pytest.mark.prove
def test_only_an_operators_status_override_outlives_a_restart(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    urls = servers(cluster)
    for run, status in enumerate(("UP", "UP", "OUT_OF_SERVICE")):
        with python_client(tmp_path / f"client-{run}", urls, "shop", "s-1", "9000") as client:
            sees(client, "shop", {"s-1": status})
            if run == 0:
                client.command("status OUT_OF_SERVICE")
            else:
                # The operator connects from an address other than the instance's.
                transport = httpx.HTTPTransport(local_address="127.1.0.9")
                with httpx.Client(transport=transport) as operator:
                    url = f"{urls.split(',')[0].rstrip('/')}/apps/SHOP/s-1/status"
                    operator.put(url, params={"value": "OUT_OF_SERVICE"}).raise_for_status()
            health_is(api, "shop", "s-1", "draining")
            client.leave()
            eventually(lambda: api.instances("shop") == {})


def test_the_java_client_says_how_it_is_and_keeps_to_deltas(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with java_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        health_is(api, "shop", "s-1", "passing")
        sees(client, "shop", {"s-1": "UP"})
        for output, health in (
            ("DOWN", "critical"),
            ("OUT_OF_SERVICE", "draining"),
            ("UP", "passing"),
        ):
            client.command(f"say {output}")
            health_is(api, "shop", "s-1", health)
            sees(client, "shop", {"s-1": output})
        whole = client.log().count("Getting all instance registry info")
        api.register("billing", "b-1")
        sees(client, "billing", {"b-1": "UP"})
        assert client.log().count("Getting all instance registry info") == whole


def test_a_call_by_the_python_client_reaches_a_provider_of_another_api(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    with Scraped() as provider:
        api.register("billing", "b-1", port=provider.port)
        with python_client(tmp_path / "client", servers(cluster), "shop", "s", "9000") as client:
            assert client.command("call billing") == "orders_served 42\n"


def test_the_js_client_follows_deltas(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    arguments = servers(cluster), "shop", "shop-host", "9000", "delta"
    with js_client(tmp_path / "client", *arguments) as client:
        sees(client, "SHOP", {"shop-host": "UP"})

        api.register("billing", "b-1")
        sees(client, "billing", {"b-1": "UP"})
        api.set_health("billing", "b-1", "critical")
        sees(client, "billing", {"b-1": "DOWN"})
        api.deregister("billing", "b-1")
        sees(client, "billing", {})


@pytest.mark.prove
def test_java_client_reads_a_registry_with_odd_instances(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    for odd in INSTANCES:
        api.register(quote(odd.service, safe=""), odd.id, meta=odd.meta, checks=[])
    api.register("billing", "b-1")

    with java_client(tmp_path / "client", servers(cluster), "shop", "s-1", "9000") as client:
        sees(client, "billing", {"b-1": "UP"})
