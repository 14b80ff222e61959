"""Tests for the server listings of the MCP registry API, and for the cards."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

import waypost
from tests.support.mcp_replicas import (
    AGENT_CARD,
    CLOCK,
    OFFICIAL,
    STREAM,
    Scenario,
    chunk,
    http_response,
)
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._protocol.mcp_a2a.descriptions import as_meta
from waypost._server.api.mcp_a2a import directory
from waypost._server.cluster.startup import NodeConfig

LONG_AGO = "2000-01-01T00:00:00Z"
SERVER_CARD = "application/mcp-server-card+json"


async def test_replicas_form_one_entry_at_every_path(scenario: Scenario) -> None:
    package = {"registryType": "pypi", "identifier": "clock", "transport": {"type": "stdio"}}
    replicas = [
        await scenario.add(version="1.0.0+b", description="x" * 200, packages=[package])
        for _ in range(2)
    ]
    (entry,) = (await scenario.get("/v0/servers", search="Example/CL", unknown="1"))["servers"]

    remotes = [{"type": "streamable-http", "url": f"{each.origin}/mcp"} for each in replicas]
    assert entry["server"]["remotes"] == remotes
    assert (entry["server"]["packages"], entry["server"]["description"]) == ([package], "x" * 100)
    for name in ("/v0.1/servers/com.example%2Fclock", "/v0/servers/com.example/clock"):
        assert (await scenario.get(f"{name}/versions"))["servers"] == [entry]
        for rest in ("", "/versions/latest", "/versions/1.0.0%2Bb"):
            assert await scenario.get(name + rest) == entry
        assert (await scenario.request(f"{name}/versions/2", 404)).json() == {
            "error": "Server not found"
        }
    card = await scenario.request(f"{CLOCK}/server-card")
    assert card.json()["remotes"] == remotes
    assert card.headers["content-type"] == SERVER_CARD
    assert "packages" not in card.json()
    await scenario.post("/v0.1/publish", {}, 501)


@pytest.mark.parametrize(
    ("status", "why"),
    [
        (200, "200"),
        (503, "503"),
        (401, "it needs a token"),
        (421, "it refuses its address as Host"),
    ],
)
async def test_failing_mcp_check_unlists_server_with_a_reason(
    scenario: Scenario, status: int, why: str
) -> None:
    replica = await scenario.add(check_response=http_response("hello", status))
    message = f"not listed until it answers a call of MCP ({why})"

    await wait_until(
        lambda: (
            message in scenario.server.registry.unfiltered.record("clock", str(replica.port)).why
        ),
        "the instance reports the reason",
    )
    assert await scenario.listed(updated_since=LONG_AGO) == []
    await scenario.request(f"{CLOCK}/server-card", 404)


async def test_unchecked_or_invalid_description_is_not_listed(
    scenario: Scenario,
) -> None:
    server = {"name": "a/b", "description": "", "version": "1"}
    await scenario.server.register("unchecked", "1", meta=as_meta(server, None))
    await scenario.server.register("broken", "1", meta={"mcp-0": "{", "a2a-0": "[]"})
    await scenario.add(body={"meta": {"mcp": "/tools"}, "version": "3"})

    assert await scenario.listed(updated_since=LONG_AGO) == ["internal.waypost/clock 3"]


async def test_check_passes_while_response_stream_stays_open(scenario: Scenario) -> None:
    replica = await scenario.add(
        check_response=STREAM + chunk(b'data: {"result":{"capabilities":{}}}\n\n')
    )

    await wait_until(
        lambda: (
            scenario.server.registry.unfiltered.record("clock", str(replica.port)).health
            == "passing"
        ),
        "the instance is healthy",
    )


async def test_latest_moves_to_highest_live_version_as_an_update(
    scenario: Scenario,
) -> None:
    newest, _, older = [
        await scenario.add(version=each) for each in ("1.10.0", "1.10.0-rc.1", "1.9.0")
    ]
    await scenario.add("other")
    servers = (await scenario.get("/v0.1/servers/com.example%2Fclock/versions"))["servers"]
    assert [each["_meta"][OFFICIAL]["isLatest"] for each in servers] == [True, False, False]
    for entry, replica in ((servers[0], newest), (servers[2], older)):
        assert [each["url"] for each in entry["server"]["remotes"]] == [f"{replica.origin}/mcp"]
        card = await scenario.get(f"{CLOCK}/versions/{entry['server']['version']}/server-card")
        assert card["remotes"] == entry["server"]["remotes"]

    requested_at = datetime.now(UTC).isoformat()
    assert await scenario.listed(updated_since=requested_at) == []
    await scenario.remove(newest)

    assert await scenario.listed(version="latest") == ["clock 1.10.0-rc.1", "other 1.0.0"]
    changed = await scenario.listed(updated_since=requested_at)
    assert changed == ["clock 1.10.0 deleted", "clock 1.10.0-rc.1", "clock 1.9.0"]


async def test_deleted_entries_survive_a_restart(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path))
    async with running_server(config) as first:
        replica = await Scenario(first).add()
        await Scenario(first).remove(replica)
        replica.kill()
    async with running_server(config) as second:
        await second.registry.unfiltered.barrier()
        assert await Scenario(second).listed() == []
        assert await Scenario(second).listed(updated_since=LONG_AGO) == ["clock 1.0.0 deleted"]


async def test_server_older_than_the_history_is_listed(scenario: Scenario) -> None:
    await scenario.add()
    leaving = await scenario.add("old")
    history = scenario.server.registry.unfiltered.catalog.history
    history.latest.clear()
    history.begin_after(history.revision, 0)
    await scenario.remove(leaving)

    assert await scenario.listed(updated_since=LONG_AGO) == ["clock 1.0.0", "old 1.0.0 deleted"]


async def test_only_the_latest_deleted_entries_are_retained(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "DELETED_MAX", 2)
    server = {"name": "com.example/a", "description": "", "version": "1.0.0"}
    await scenario.add("a", body={"mcp": server, "health": "warning"})
    for name in "bcde":
        await scenario.remove(await scenario.add(name))

    assert await scenario.listed(updated_since=LONG_AGO) == [
        "a 1.0.0",
        "d 1.0.0 deleted",
        "e 1.0.0 deleted",
    ]


async def test_paging_skips_no_entry_after_a_removal(scenario: Scenario) -> None:
    first, *_ = [await scenario.add(name) for name in "abc"]
    cursor = (await scenario.get("/v0.1/servers", limit=2))["metadata"]["nextCursor"]
    await scenario.remove(first)

    assert await scenario.listed(cursor=cursor) == ["c 1.0.0"]


async def test_agent_card_has_the_urls_of_live_replicas(scenario: Scenario) -> None:
    replica = await scenario.add("planner", body={"a2a": AGENT_CARD})
    path = "/a2a/planner/.well-known/agent-card.json"
    first = await scenario.request(path)
    card = first.json()

    assert "signatures" not in card
    await scenario.post(card["supportedInterfaces"][0]["url"], {"method": "SendMessage"})
    assert replica.requests[0][""] == "POST /rpc HTTP/1.1"
    known = {"if-none-match": first.headers["etag"]}
    await scenario.request(path, 304, headers=known)
    await scenario.remove(replica)
    await scenario.request(path, 404, headers=known)


async def test_error_names_the_invalid_parameter(scenario: Scenario) -> None:
    for field in ("limit", "cursor", "updated_since"):
        for value in ("0", "é", "-1"):
            response = await scenario.request("/v0.1/servers", 400, params={field: value})
            assert field in response.text


async def test_server_stays_listed_with_extra_checks_and_metadata(scenario: Scenario) -> None:
    port = (await scenario.add()).port
    server = {"name": "com.example/own", "description": "", "version": "1"}
    async with waypost.connect(scenario.server.native_address, cache_dir=None) as client:
        own = await client.register("own", port=port, mcp=server, checks=[waypost.Check(tcp=True)])
        await own.update(meta={"a": "b"})
        await wait_until(
            lambda: (
                scenario.server.registry.unfiltered.record("own", own.instance.id).health
                == "passing"
            ),
            "the instance is healthy",
        )

        assert await scenario.listed(search="own") == ["own 1"]


async def test_api_can_be_disabled() -> None:
    async with running_server(without=["mcp-a2a"]) as server:
        for path in ("/v0.1/servers/com.example/clock", "/a2a/planner"):
            await server.request(path, 501)


async def test_unsupported_requests_do_not_look_like_empty_results() -> None:
    async with running_server() as server:
        await server.request("/v0.1/auth/github-at", 501, method="POST")
        await server.request("/v0.1/servers/com.example%2Fclock/status", 501, method="PATCH")
        await server.request("/v0/servers/a/b/versions/1/status", 501, method="PATCH")
        await server.request("/v0.1/servers/clock", 404)


@pytest.mark.parametrize("title", ["", "x" * 150])
async def test_title_is_truncated_or_omitted_to_fit_schema(scenario: Scenario, title: str) -> None:
    await scenario.add(title=title)

    (entry,) = (await scenario.get("/v0.1/servers"))["servers"]

    assert entry["server"].get("title") == (title[:100] or None)


async def test_only_live_replicas_have_urls(scenario: Scenario) -> None:
    first, second = await scenario.add(), await scenario.add()
    await scenario.add(check_response=http_response("hello", 503))
    draining = await scenario.add()
    await scenario.request(f"{draining.path}/drain", method="POST")
    assert await scenario.urls() == [f"{first.origin}/mcp", f"{second.origin}/mcp"]

    await scenario.remove(first)
    assert await scenario.urls() == [f"{second.origin}/mcp"]

    await scenario.remove(second)
    (deleted,) = (await scenario.get("/v0.1/servers", include_deleted="true"))["servers"]
    assert deleted["server"]["remotes"] == []


@pytest.mark.parametrize("source", ["meta", "remotes"])
async def test_url_keeps_the_declared_path_and_query(scenario: Scenario, source: str) -> None:
    remotes = [{"type": "streamable-http", "url": "http://x/v2/?a=b%20c"}]
    body = {"meta": {"mcp": "/v2/?a=b%20c"}} if source == "meta" else None
    replica = await scenario.add(body=body, remotes=remotes)

    name = "internal.waypost/clock" if body else "com.example/clock"
    assert await scenario.urls(name) == [f"{replica.origin}/v2/?a=b%20c"]
    (state,) = scenario.server.registry.unfiltered.catalog.checks.own(("clock", str(replica.port)))
    assert state.check.target == f"{replica.origin}/v2/?a=b%20c"


async def test_listings_allow_cross_origin_reads(scenario: Scenario) -> None:
    await scenario.add()

    for path in ("/v0.1/servers", f"{CLOCK}/server-card"):
        response = await scenario.request(path, headers={"origin": "https://example.com"})
        assert response.headers["access-control-allow-origin"] == "*"


async def test_url_omits_the_secrets_of_the_check(scenario: Scenario) -> None:
    replica = await scenario.add()
    server = {"name": "com.example/own", "description": "", "version": "1"}
    check = waypost.Check(mcp="/tools?key=secret")
    async with waypost.connect(scenario.server.native_address, cache_dir=None) as client:
        own = await client.register(
            "own", host="127.0.0.1", port=replica.port, mcp=server, checks=[check]
        )
        await wait_until(
            lambda: (
                scenario.server.registry.unfiltered.record("own", own.instance.id).health
                == "passing"
            ),
            "the instance is healthy",
        )

        assert await scenario.urls("com.example/own") == [f"{replica.origin}/tools"]


async def test_public_base_url_replaces_the_replica_addresses(scenario: Scenario) -> None:
    server = {"name": "com.example/clock", "description": "", "version": "1"}
    meta = {"public_base_url": "https://example.com/clock/"}
    for _ in range(2):
        await scenario.add(body={"mcp": server, "a2a": AGENT_CARD, "meta": meta})

    assert await scenario.urls() == ["https://example.com/clock/mcp"]
    card = await scenario.get("/a2a/clock/.well-known/agent-card.json")
    assert [each["url"] for each in card["supportedInterfaces"]] == [
        "https://example.com/clock/rpc"
    ]


async def test_invalid_public_base_url_is_rejected(scenario: Scenario) -> None:
    hosts = ("", "u:p@a", "a?b", "a/#b", "a b", "a:0", "a:65536")
    for url in ("", "example.com", "ftp://a", *(f"https://{host}" for host in hosts)):
        meta = {"mcp": "/mcp", "public_base_url": url}
        body: dict[str, object] = {"host": "127.0.0.1", "port": 1, "meta": meta}
        response = await scenario.request(
            "/api/v1/services/a/instances/1", 400, method="PUT", json=body
        )
        assert "public_base_url" in response.text


async def test_a2a_0_3_card_has_the_url_of_a_replica(scenario: Scenario) -> None:
    agent = {"name": "Old", "description": "", "version": "1", "url": "http://old/rpc"}
    replica = await scenario.add("old", body={"a2a": agent})

    card = await scenario.get("/a2a/old/.well-known/agent-card.json")
    assert card["url"] == card["supportedInterfaces"][0]["url"] == f"{replica.origin}/rpc"


async def test_agent_with_only_grpc_is_not_listed(scenario: Scenario) -> None:
    interfaces = [{"url": "planner:50051", "protocolBinding": "GRPC"}]
    await scenario.add("planner", body={"a2a": AGENT_CARD | {"supportedInterfaces": interfaces}})

    await scenario.request("/a2a/planner/.well-known/agent-card.json", 404)


async def test_large_server_json_is_listed_in_full(scenario: Scenario) -> None:
    options = [{"name": f"OPTION_{n}", "description": "An option. " * 40} for n in range(100)]
    package = {"registryType": "npm", "identifier": "clock", "transport": {"type": "stdio"}}
    packages = [package | {"environmentVariables": options}]
    await scenario.add(packages=packages)

    (entry,) = (await scenario.get("/v0.1/servers"))["servers"]
    assert entry["server"]["packages"] == packages


async def test_card_keeps_additional_fields_and_loses_nulls(scenario: Scenario) -> None:
    extra = {"repository": "https://example.com/a.git", "icons": {"small": "a"}, "packages": 1}
    skill = {"id": "plan", "name": "Plan", "description": None, "tags": [], "examples": None}
    await scenario.add("planner", body={"a2a": AGENT_CARD | extra | {"skills": [skill]}})

    card = await scenario.get("/a2a/planner/.well-known/agent-card.json")
    assert {name: card[name] for name in extra} == extra
    assert card["skills"] == [{"id": "plan", "name": "Plan", "description": "Plan", "tags": []}]


async def test_calls_to_the_registry_get_an_error(scenario: Scenario) -> None:
    replicas = [await scenario.add(), await scenario.add("planner", body={"a2a": AGENT_CARD})]

    for path in (CLOCK, f"{CLOCK}/versions/1.0.0", "/a2a/planner", "/a2a/planner/message:send"):
        for method in ("GET", "POST", "DELETE"):
            response = await scenario.request(path, 404, method=method)
            assert "does not forward calls" in response.json()["error"]["message"]
    assert not any(replica.requests for replica in replicas)


async def test_url_variable_without_default_is_left_to_client(scenario: Scenario) -> None:
    variables = {"host": {}, "api": {"default": "v1"}, "key": {"isSecret": True}}
    variables["n"] = {"format": "integer"}
    remote = {"type": "streamable-http", "url": "https://{host}/{api}/mcp?key={key}&n={n}"}
    replica = await scenario.add(remotes=[remote | {"variables": variables}])

    (listed,) = (await scenario.get("/v0.1/servers"))["servers"][0]["server"]["remotes"]

    assert listed["url"] == replica.origin + "/v1/mcp?key={key}&n={n}"
    assert listed["variables"] == {"key": {"isSecret": True}, "n": {}}
