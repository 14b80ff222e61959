"""A service without instances is down if it is declared, has crashed or is called."""

import asyncio
from functools import partial
from pathlib import Path

import msgspec
import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.dns_client import DnsClient
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.native.commands import Apply, Deregister
from waypost._base.protocol.native.declarations import DeclaredService, DeclaredWorker
from waypost._base.protocol.reports.traffic import CallCounts, TrafficReport
from waypost._server.features.diagnostics import missing, node_metrics

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def problems(server: LocalServer) -> dict[str, str]:
    """Return the messages of the problems with services, by subject."""
    current = server.node.problems.current()
    return {e.subject: e.message for e in current if e.kind.startswith(("Service", "Calls"))}


def has_problems(server: LocalServer, subjects: set[str]) -> bool:
    return problems(server).keys() == subjects


async def states(server: LocalServer) -> dict[str, str]:
    overview = await server.features.diagnostics.overview(100)
    return {each.service: each.state for each in overview.services}


def report_calls(server: LocalServer, identity: str, *services: str) -> None:
    calls = dict.fromkeys(services, CallCounts(0, 9, 9))
    server.features.traffic.report(identity, TrafficReport(identity, 5_000, {}, calls))


@pytest.mark.grants("operate")
async def test_declared_service_is_down_then_degraded_then_registered() -> None:
    async with running_server() as server:
        declared = {
            "web": DeclaredService(min_instances=2),
            "batch": DeclaredService(min_instances=0),
        }
        await server.registry.write([Apply("git", declared)])
        assert await states(server) == {"web": "down", "batch": "absent"}
        await wait_until(lambda: list(problems(server)) == ["declared"])
        metrics = (await server.request("/metrics")).text
        assert 'waypost_service_pickable{service="web"} 0' in metrics
        assert 'waypost_service_min_instances{service="web"} 2' in metrics
        assert '"batch"' not in metrics

        await server.register("web", "1")
        await wait_until(lambda: list(problems(server)) == ["too few"])
        assert (await states(server))["web"] == "degraded"
        await server.register("web", "2")
        await wait_until(lambda: not problems(server))
        assert (await states(server))["web"] == "registered"


async def test_every_node_reports_crashes_and_watches_even_after_a_restart(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.up["a"].register("web", "1")
        await cluster.up["a"].registry.write([Deregister("web", "1", crash="killed")])
        await cluster.stop("c")
        await cluster.start("c")
        address = cluster.addresses["a"]
        client = waypost.connect(address, cache_dir=None, timeout=TIMEOUT_S)
        async with client as registry, registry.watch("never"):
            for server in cluster.up.values():
                await wait_until(partial(has_problems, server, {"crashed", "called"}))
                assert await states(server) == {"web": "down", "never": "down"}
        await wait_until(lambda: list(problems(cluster.up["c"])) == ["crashed"])


@pytest.mark.needs("consul")
async def test_repeated_lookups_count_but_single_ones_and_search_lists_do_not() -> None:
    async with running_server(dns_port=0) as server:
        dns = DnsClient(server)
        await dns.query("typo.service.consul")
        for _ in range(2):
            await asyncio.sleep(2 * missing.WANTED_S)
            await dns.query("example.com.service.consul")
            await dns.query("db.service.consul")
            await server.request("/v1/health/service/cache")

        await wait_until(lambda: "of db," in problems(server).get("called", ""))
        assert await states(server) == {"cache": "down", "db": "down"}
        assert (await server.features.diagnostics.details("db")).called_by == "dns"


@pytest.mark.grants("operate")
async def test_called_worker_is_no_missing_service() -> None:
    async with running_server() as server:
        await server.registry.write([Apply("git", workers={"mail": DeclaredWorker()})])
        report_calls(server, "shop", "mail", "typo")

        await wait_until(lambda: "of typo," in problems(server).get("called", ""))
        assert await states(server) == {"typo": "down"}


async def test_tenant_adds_few_names_and_sees_only_its_own(tmp_path: Path) -> None:
    async with running_server(secured_config(tmp_path)) as server:
        token = await allow(server, "shop", resolve=("ratings",))
        report_calls(server, "liar", *(f"invented-{n}" for n in range(200)))
        report_calls(server, "shop", "ratings")

        await wait_until(lambda: "called" in problems(server))
        await wait_until(lambda: server.node.problems.of_service("ratings"))
        down = await states(server)
        assert len(down) == missing.CALLED_PER_TENANT_MAX + 1
        async with waypost.connect(connection_string_for(server, token), cache_dir=None) as client:
            seen = msgspec.json.encode((await client.status()).problems).decode()
        assert "no instance of ratings, which" in seen
        assert "invented" not in seen


async def test_broken_services_displace_no_alert(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_metrics, "SERVICES_MAX", 2)
    async with running_server() as server:
        for name in ("a", "b", "orders"):
            await server.register(name, "1", health="critical")
        await server.register("web", "1")

        metrics = (await server.request("/metrics")).text
    assert 'waypost_service_pickable{service="orders"} 0' in metrics
    assert 'service="web"' not in metrics
