"""Tests for the MCP and A2A API of a secured registry."""

import pytest

from tests.support.mcp_replicas import AGENT_CARD, CLOCK, Scenario
from tests.support.secured import allow, bearer
from waypost._protocol.access.identities import Grants, sha256_of, token_of
from waypost._protocol.native.admin_wire import AccessRequest
from waypost._server.catalog import permissions
from waypost._server.registry.auth.principals import PRINCIPAL, principal_of

GRANTS = {"ann": Grants(admin=True), "sky": Grants(register=("sky", "team/*"))}
TOKENS = {name: token_of(name.encode().ljust(32, b".")) for name in GRANTS}
SKY = {"authorization": f"Bearer {TOKENS['sky']}"}


async def secure(scenario: Scenario) -> None:
    await scenario.add("clock")
    await scenario.add("sky")
    await scenario.remove(await scenario.add("clock", version="0.1"))
    for name, grants in GRANTS.items():
        await scenario.server.features.identities.handle(
            AccessRequest("allow", name, grants, sha256_of(TOKENS[name]))
        )
        PRINCIPAL.set(principal_of(scenario.server.node, TOKENS["ann"]))
    await scenario.server.features.identities.handle(AccessRequest("enforce", anyway=True))


async def test_listings_follow_the_resolve_grants(scenario: Scenario) -> None:
    await secure(scenario)
    await scenario.request("/v0.1/servers", 401)
    await scenario.request("/v0.1/servers", 204, method="OPTIONS")
    await scenario.server.features.identities.handle(
        AccessRequest("allow", "anyone", Grants(resolve=("sky",)))
    )

    for headers in ({}, SKY):
        scenario.server.client.headers.update(headers)
        listed = (await scenario.request("/v0/servers?include_deleted=true")).text
        assert "sky" in listed
        assert "clock" not in listed
        for path in (f"{CLOCK}/server-card", "/v0/servers/com.example/clock/versions"):
            await scenario.request(path, 404)
        assert await scenario.urls("com.example/sky") == [f"{scenario.replicas[1].origin}/mcp"]
        await scenario.request("/mcp/com.example/sky/server-card")


async def test_server_name_requires_grant_for_its_service(
    scenario: Scenario,
) -> None:
    await secure(scenario)
    path, address = "/api/v1/services/sky/instances/1", {"host": "127.0.0.1", "port": 1}
    await scenario.request(path, 201, method="PUT", json=address, headers=SKY)

    for name, status in (("com.example/clock", 403), ("com.example/sky", 200)):
        body = address | {"mcp": {"name": name, "description": "", "version": "9"}}
        await scenario.request(path, status, method="PUT", json=body, headers=SKY)
    for name, status in (("com.team/clock", 403), ("com.example.team/clock", 201)):
        body = address | {"mcp": {"name": name, "description": "", "version": "9"}}
        await scenario.request(
            path.replace("sky", "clock.service.team.ns"),
            status,
            method="PUT",
            json=body,
            headers=SKY,
        )


async def test_unauthorized_name_in_the_catalog_is_not_listed(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secure(scenario)
    scenario.server.client.headers.update(SKY)
    with monkeypatch.context() as patch:
        # A build that cannot parse a description accepts it without checking the name.
        patch.setattr(permissions, "text_of", lambda _instance, _protocol: "")
        await scenario.add("sky", name="com.example/bank", version="${VERSION}")

    assert await scenario.listed(search="bank") == []

    grants = Grants(register=("sky", "bank"))
    await scenario.server.features.identities.handle(
        AccessRequest("allow", "sky", grants, replaces=True, anyway=True)
    )
    assert await scenario.listed(search="bank") == ["bank ${VERSION}"]


async def test_second_service_cannot_take_over_a_listed_name(
    scenario: Scenario,
) -> None:
    first = await scenario.add("bank", name="com.bank/sky")
    await secure(scenario)
    scenario.server.client.headers.update(SKY)
    await scenario.add("sky", name="com.bank/sky", version="9")

    scenario.server.client.headers["authorization"] = f"Bearer {TOKENS['ann']}"
    assert await scenario.urls("com.bank/sky") == [f"{first.origin}/mcp"]


async def test_each_namespace_has_its_own_server_of_a_name(scenario: Scenario) -> None:
    await secure(scenario)
    headers, urls = scenario.server.client.headers, {"": f"{scenario.replicas[0].origin}/mcp"}
    tokens = {"": TOKENS["ann"]}
    for name in "staging", "prod":
        tokens[name] = await allow(
            scenario.server, name, namespace=name, register=("*",), resolve=("*/*",)
        )
        headers.update(bearer(tokens[name]))
        replica = await scenario.add(f"{name}/clock", name="com.example/clock", version="9")
        urls[name] = f"{replica.origin}/mcp"
    await scenario.request("/mcp/com.example/sky/server-card", 404)
    agent = await scenario.add("prod/planner", body={"a2a": AGENT_CARD})
    assert agent.origin in (await scenario.request("/a2a/planner/.well-known/agent-card.json")).text

    for name, token in tokens.items():
        headers.update(bearer(token))
        assert await scenario.urls() == [urls[name]]
        assert await scenario.listed() == (["clock 9"] if name else ["clock 1.0.0", "sky 1.0.0"])
