"""The agents door of a secured registry."""

from tests.server.api.agents.scripted import CLOCK, Scene, staged

from waypost._protocol.identities import Grants, sha256_of, token_of
from waypost._protocol.wire import AccessAsk
from waypost._server.registry.auth.principals import CALLER, caller_of

GRANTS = {"ann": Grants(admin=True), "sky": Grants(register=("sky", "team/*"))}
TOKENS = {name: token_of(name.encode().ljust(32, b".")) for name in GRANTS}
SKY = {"authorization": f"Bearer {TOKENS['sky']}"}


async def secure(there: Scene) -> None:
    await there.add("clock")
    await there.add("sky")
    await there.remove(await there.add("clock", version="0.1"))
    for name, grants in GRANTS.items():
        await there.registry.identities.ask(
            AccessAsk("allow", name, grants, sha256_of(TOKENS[name]))
        )
        CALLER.set(caller_of(there.standalone.node, TOKENS["ann"]))
    await there.registry.identities.ask(AccessAsk("enforce"))


@staged
async def test_listings_follow_the_resolve_grants(there: Scene) -> None:
    await secure(there)
    await there.ask("/v0.1/servers", 401)
    await there.ask("/v0.1/servers", 204, method="OPTIONS")
    await there.registry.identities.ask(AccessAsk("allow", "anyone", Grants(resolve=("sky",))))
    question = {"query": {"text": "time"}, "resultType": {"facets": [{"field": "identifier"}]}}

    for headers in ({}, SKY):
        there.client.headers.update(headers)
        lists = ["/.well-known/ard.json", "/.well-known/ai-catalog.json", "/agents"]
        answers = [await there.ask(each) for each in [*lists, "/v0/servers?include_deleted=true"]]
        answers += [await there.post(each, question) for each in ("/search", "/explore")]
        assert all("sky" in each.text and "clock" not in each.text for each in answers)
        for path in (f"{CLOCK}/server-card", "/v0/servers/com.example/clock/versions"):
            await there.ask(path, 404)
        assert await there.urls("com.example/sky") == [f"{there.replicas[1].origin}/mcp"]
        await there.ask("/mcp/com.example/sky/server-card")


@staged
async def test_nobody_takes_the_name_of_a_server_that_they_may_not_register(there: Scene) -> None:
    await secure(there)
    path, address = "/api/v1/services/sky/instances/1", {"host": "127.0.0.1", "port": 1}
    await there.ask(path, 201, method="PUT", json=address, headers=SKY)

    for name, status in (("com.example/clock", 403), ("com.example/sky", 200)):
        body = address | {"mcp": {"name": name, "description": "", "version": "9"}}
        await there.ask(path, status, method="PUT", json=body, headers=SKY)
    for name, status in (("com.team/clock", 403), ("com.example.team/clock", 201)):
        body = address | {"mcp": {"name": name, "description": "", "version": "9"}}
        await there.ask(
            path.replace("sky", "clock.team"), status, method="PUT", json=body, headers=SKY
        )


@staged
async def test_second_service_cannot_take_over_a_listed_name(
    there: Scene,
) -> None:
    first = await there.add("bank", name="com.bank/sky")
    await secure(there)
    there.client.headers.update(SKY)
    await there.add("sky", name="com.bank/sky", version="9")

    there.client.headers["authorization"] = f"Bearer {TOKENS['ann']}"
    assert await there.urls("com.bank/sky") == [f"{first.origin}/mcp"]
