"""Tests for the default namespace of an agent's Consul, DNS and xDS clients."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message
import dns.rcode
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import cut, through
from tests.compat.agent.unit.xds_client import client_of
from tests.compat.xds.unit.grpc_client import ports
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow
from tests.support.tcp import Relay
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._compat.agent import app, lookups
from waypost._compat.xds.resources import EDS, LDS
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost.model import Instance

pytestmark = pytest.mark.slow

PORTS = {"staging/ratings": 1, "prod/ratings": 2, "ratings": 3, "shared/db": 4}
STAGING, PROD = ["127.0.0.1"], ["127.0.0.2"]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), dns_port=0) as server:
        await administer(server, "allow", "dns", Grants(resolve=("*",)))
        for service, port in PORTS.items():
            await register(server, service, port)
        yield server


@pytest.fixture
async def default_file(server: LocalServer, tmp_path: Path) -> AsyncIterator[Path]:
    """Return a file with a default token that has no namespace, and may use every service."""
    file = tmp_path / "default"
    file.write_text(await allow(server, "programs", register=("*/*",), keys=("*/*",)))
    yield file  # noqa: PT022 - the test runner supports only generators as async fixtures


async def register(server: LocalServer, service: str, port: int) -> None:
    token = operator_token(server.node.operator_keys[0])
    with using_principal(principal_of(server.node, token)):
        instance = Instance(service, "a", f"127.0.0.{port}", port)
        await server.registry.register(instance, ttl_ms=0)


async def agent_token(server: LocalServer, name: str = "m1", **grants: Any) -> str:
    return await allow(server, name, agent=("m1",), register=(), **grants)


async def health(agent: RunningAgent, name: str, token: str = "") -> list[tuple[str, int]]:
    entries = (await agent.get(f"health/service/{name}", token=token)).json()
    return [(each["Service"]["Service"], each["Service"]["Port"]) for each in entries]


async def endpoints(agent: RunningAgent, token: str = "", cluster: str = "") -> set[int]:
    """Resolve "ratings" as a gRPC client does, and return the ports."""
    async with client_of(agent, token) as client:
        first = discovery_pb2.DiscoveryRequest(
            type_url=LDS, resource_names=["ratings"], node={"cluster": cluster}
        )
        await client.call.write(first.SerializeToString())
        await client.receive()
        await client.request(EDS, "ratings")
        return ports(await client.receive())


@pytest.mark.needs("xds")
@pytest.mark.parametrize("source", ["option", "connection string", "identity", "default token"])
async def test_agent_has_one_namespace_for_all_apis(
    source: str, server: LocalServer, relay: Relay, default_file: Path
) -> None:
    of_identity = "staging" if source == "identity" else ""
    own = await agent_token(server, namespace=of_identity, resolve=("staging/*",))
    text = through(relay, server, own)
    if source == "connection string":
        text = text.replace("#", "/staging#")
    if source == "default token":
        default_file.write_text(f"{default_file.read_text()}@127.0.0.1:1/staging")
    option = "staging" if source == "option" else ""

    async with running(
        text, namespace=option, default_token_file=default_file, xds_port=0
    ) as agent:
        assert await health(agent, "ratings") == [("ratings", 1)]
        assert await agent.lookup("ratings.service.consul") == STAGING
        assert await agent.lookup("ratings.service.prod.ns.consul") == "REFUSED"
        assert await endpoints(agent) == {1}
        assert list((await agent.get("catalog/services")).json()) == ["consul", "ratings"]
        assert await health(agent, "ratings.service.prod.ns") == [("ratings.service.prod.ns", 2)]
        assert len(await health(agent, "consul")) == 1


@pytest.mark.needs("xds")
async def test_own_token_ranks_above_the_agent_and_the_default_token_below(
    server: LocalServer, relay: Relay, default_file: Path
) -> None:
    default_file.write_text(await allow(server, "lent", namespace="prod", resolve=("*/*",)))
    text = through(relay, server, await agent_token(server))
    prod = await allow(server, "web", namespace="prod")
    plain = await allow(server, "plain", resolve=("staging/*",))

    async with running(
        text, namespace="staging", default_token_file=default_file, xds_port=0
    ) as agent:
        for token, port in (("", 1), (prod, 2), (plain, 1)):
            assert await health(agent, "ratings", token) == [("ratings", port)]
            assert await endpoints(agent, token) == {port}
        await agent.get("health/service/ratings.service.staging.ns", 403, prod)


async def test_services_and_checks_keep_their_short_names(
    server: LocalServer, relay: Relay, default_file: Path
) -> None:
    text = through(relay, server, await agent_token(server, namespace="staging"))

    async with running(text, default_token_file=default_file) as agent:
        await agent.register("Reviews", Check={"TTL": "10m"})
        await agent.put("agent/check/pass/service:Reviews")

        assert server.node.catalog.service("staging/reviews")
        assert await health(agent, "reviews?passing") == [("Reviews", 80)]
        check = (await agent.get("agent/checks")).json()["service:Reviews"]
        assert (check["ServiceName"], check["Name"]) == ("Reviews", "Service 'Reviews' check")
        assert (await agent.get("agent/services")).json()["Reviews"]["Service"] == "Reviews"
        assert "Reviews" in (await agent.get("catalog/services?filter=ServicePort==80")).json()
        await agent.get("agent/health/service/name/reviews")
        await agent.put("agent/service/deregister/Reviews")
        assert not server.node.catalog.service("staging/reviews")


async def test_dns_leaves_the_namespace_only_for_the_grants_of_the_agent(
    server: LocalServer, relay: Relay
) -> None:
    own = await agent_token(server, namespace="staging", resolve=("shared/db",))
    plain_token = await agent_token(server, "plain")

    async with running(through(relay, server, plain_token)) as plain:
        assert await plain.lookup("ratings.service.prod.ns.consul") == "REFUSED"
        assert await plain.lookup("ratings.service.consul") == ["127.0.0.3"]
        await plain.put("agent/leave", token=operator_token(server.node.operator_keys[0]))
    async with running(through(relay, server, own)) as agent:
        assert await agent.lookup("ratings.service.consul") == STAGING
        assert await agent.lookup("ratings.service.staging.ns.consul") == STAGING
        assert await agent.lookup("db.service.shared.ns.consul") == ["127.0.0.4"]
        assert await agent.lookup("ratings.service.prod.ns.consul") == "REFUSED"
        assert await agent.lookup("db.service.consul") == "NXDOMAIN"


@pytest.mark.parametrize(("grant", "expected"), [("*", "REFUSED"), ("prod/ratings", PROD)])
@pytest.mark.parametrize("namespace", ["", "staging"])
async def test_agent_cannot_choose_another_environment_for_dns(
    namespace: str, grant: str, expected: object, server: LocalServer, relay: Relay
) -> None:
    own = await agent_token(server, namespace=namespace, resolve=(grant,))

    async with running(through(relay, server, own), namespace="prod") as agent:
        assert await agent.lookup("ratings.service.consul") == expected
        assert await agent.lookup("ratings.service.prod.ns.consul") == expected


async def test_dns_port_of_a_node_hides_the_environments_that_agents_serve(
    server: LocalServer, relay: Relay
) -> None:
    grants = Grants(resolve=("*", "shared/*"), namespace="public")
    await administer(server, "allow", "dns", grants, replaces=True, anyway=True)
    await register(server, "public/status", 5)
    host, port = server.host_and_port("dns")

    async def on_node(name: str) -> list[str] | str:
        query = dns.message.make_query(f"{name}.consul", "A")
        reply = await dns.asyncquery.udp(query, host, port=port, timeout=TIMEOUT_S)
        return list(map(str, reply.answer[0])) if reply.answer else dns.rcode.to_text(reply.rcode())

    text = through(relay, server, await agent_token(server, namespace="prod"))
    async with running(text) as agent:
        assert await agent.lookup("ratings.service.prod.ns.consul") == PROD
    for name in "ratings.service.prod.ns", "_ratings._tcp.service.prod.ns":
        assert await on_node(name) == "REFUSED"
    assert await on_node("status.service") == ["127.0.0.5"]
    assert await on_node("db.service.shared.ns") == ["127.0.0.4"]


async def test_grants_of_dns_restrict_every_agent(server: LocalServer, relay: Relay) -> None:
    await administer(server, "allow", "dns", Grants(resolve=("web",)), replaces=True, anyway=True)
    await register(server, "staging/web", 5)
    own = await agent_token(server, namespace="staging")

    async with running(through(relay, server, own)) as agent:
        assert await agent.lookup("web.service.consul") == ["127.0.0.5"]
        assert await agent.lookup("ratings.service.consul") == "REFUSED"


@pytest.mark.usefixtures("no_hold")
async def test_cached_keys_stay_in_their_namespace(
    server: LocalServer, relay: Relay, default_file: Path
) -> None:
    text = through(relay, server, await agent_token(server, namespace="staging"))
    prod = await allow(server, "web", namespace="prod", keys=("*",))
    plain = await allow(server, "plain", keys=("*",))

    async def flags() -> list[int]:
        return [(await agent.get("kv/a?stale", token=t)).json()[0]["Flags"] for t in ("", prod)]

    async with running(text, default_token_file=default_file) as agent:
        await agent.put("kv/a?flags=1")
        await agent.put("kv/a?flags=2", token=prod)
        await agent.get("kv/a", 403, plain)
        assert [pair.key for pair in server.node.catalog.keys.under("")] == ["prod/a", "staging/a"]
        assert await flags() == [1, 2]
        await cut(relay, agent)
        assert await flags() == [1, 2]


@pytest.mark.needs("xds")
@pytest.mark.usefixtures("no_hold")
async def test_cache_keeps_namespaces_apart(
    server: LocalServer, relay: Relay, default_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = through(relay, server, await agent_token(server, namespace="staging"))
    prod = await allow(server, "web", namespace="prod")

    async def look_up() -> list[object]:
        return [
            await health(agent, "ratings"),
            await health(agent, "ratings", prod),
            await endpoints(agent),
            await endpoints(agent, prod),
            await endpoints(agent, cluster="namespace:prod"),
            await agent.lookup("ratings.service.consul"),
        ]

    async with running(text, default_token_file=default_file, xds_port=0) as agent:
        await look_up()
        await register(server, "prod/ratings", 5)
        cache, revision = agent.agent._lookups.cache, server.node.revision
        await wait_until(
            lambda: sum(each.revision >= revision for each in cache) >= 5 and len(cache) == 6,
            "the entries are refreshed",
        )
        monkeypatch.setattr(lookups, "STALE_AFTER_S", 0)
        await cut(relay, agent)

        assert await look_up() == [[("ratings", 1)], [("ratings", 5)], {1}, {5}, {5}, STAGING]


@pytest.mark.usefixtures("no_hold")
@pytest.mark.parametrize("source", ["option", "identity"])
async def test_saved_state_is_used_only_in_its_namespace(
    source: str,
    server: LocalServer,
    relay: Relay,
    default_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(app, "HOLD_S", 0)
    tokens = {
        each: await agent_token(
            server, each, namespace=each if source == "identity" else "", resolve=("*/*",)
        )
        for each in ("staging", "prod")
    }

    def agent_in(namespace: str) -> Any:
        return running(
            through(relay, server, tokens[namespace]),
            namespace=namespace if source == "option" else "",
            default_token_file=default_file,
            data_dir=tmp_path / "agent",
        )

    async with agent_in("staging") as agent:
        await agent.wait_for_sync()
        await agent.register("reviews")
        await health(agent, "ratings")
        await agent.lookup("ratings.service.consul")
        await cut(relay, agent)
    async with agent_in("staging") as agent:
        assert await agent.lookup("ratings.service.consul") == STAGING
        await agent.register("details")
    async with agent_in("prod") as agent:
        assert await agent.lookup("ratings.service.consul") == "SERVFAIL"
        await agent.get("health/service/ratings", 500)
        await agent.register("new")
        relay.switch(server.native_address)
        await wait_until(lambda: server.node.catalog.service("prod/new"), "the replay")

        assert not server.node.catalog.service("prod/details")


@pytest.mark.needs("xds")
async def test_clients_follow_a_change_of_the_identity(
    server: LocalServer, relay: Relay, default_file: Path
) -> None:
    text = through(relay, server, await agent_token(server, namespace="staging"))

    async with running(text, default_token_file=default_file, xds_port=0) as agent:
        await agent.wait_for_sync()
        await health(agent, "ratings")
        async with client_of(agent) as client:
            await client.resolve("ratings")
            grants = Grants(agent=("m1",), namespace="prod")
            await administer(server, "allow", "m1", grants, replaces=True, anyway=True)
            assert "UNAVAILABLE" in await client.status()
        await wait_until(lambda: agent.agent.session.namespace.name == "prod", "the report")

        assert await health(agent, "ratings") == [("ratings", 2)]
        assert await agent.lookup("ratings.service.consul") == PROD


@pytest.mark.parametrize(("of_identity", "count"), [("", 1), ("staging", 0)])
async def test_agent_warns_if_its_identity_lacks_the_namespace(
    of_identity: str,
    count: int,
    server: LocalServer,
    relay: Relay,
    caplog: pytest.LogCaptureFixture,
) -> None:
    own = await agent_token(server, namespace=of_identity)

    async with running(through(relay, server, own), namespace="staging") as agent:
        assert await agent.lookup("ratings.service.consul") == ("REFUSED" if count else STAGING)

    assert caplog.text.count("--agent MACHINE --namespace staging") == count
