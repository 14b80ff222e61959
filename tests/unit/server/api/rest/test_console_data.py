"""Tests for the files and the endpoints that the console uses."""

import re
from hashlib import sha256
from importlib import resources
from pathlib import Path

import pytest

from tests.unit.server.api.mounted import Mounted, mounted
from tests.unit.server.api.rest.world import World, of
from waypost._protocol.commands import PutKey
from waypost._protocol.health_checks import ALIVE
from waypost._protocol.identities import Grants, sha256_of, token_of
from waypost._protocol.traffic import Counts
from waypost._protocol.wire import AccessRequest, AgentReport
from waypost._server.cluster.startup import NodeConfig
from waypost._server.features.traffic.store import SLOT_S, Reporter
from waypost._server.registry.auth.principals import PRINCIPAL, principal_of


async def test_libraries_are_unmodified_compressed_and_cached(world: World) -> None:
    folder = resources.files("waypost._server.api.rest").joinpath("console/vendor")
    listed = re.findall(
        r"^([0-9a-f]{64}) (\S+)", folder.joinpath("README.txt").read_text(), re.MULTILINE
    )
    present = {each.name for each in folder.iterdir() if not each.name.endswith(".txt")}
    assert {name for _, name in listed} == present

    for digest, name in listed:
        for encoding in ("gzip", "identity"):
            headers = {"accept-encoding": encoding}
            response = await world.request("GET", f"/console/{name}", 200, headers=headers)
            assert sha256(response.content).hexdigest() == digest
            assert response.headers.get("content-encoding", "identity") == encoding
            assert "immutable" in response.headers["cache-control"]
            assert "default-src 'none'" in response.headers["content-security-policy"]
    own = await world.request("GET", "/console/main.js", 200)
    assert own.headers["cache-control"] == "no-cache"
    await world.request("GET", "/console/vendor", 404)


async def test_failing_check_output_is_shown_only_with_the_grant(server: Mounted) -> None:
    for name in ("o-1", "o-2"):
        await server.register("orders", name)
    check = f"{of('orders')}/instances/o-2/checks/db"
    await server.request(check, method="PUT", json={"kind": "ttl", "ttl": 60})
    result = {"status": "critical", "output": "disk full"}
    await server.request(f"{check}/report", method="POST", json=result)
    admin, reader = token_of(bytes(32)), token_of(b"r" * 32)
    handle = server.features.identities.handle
    await handle(AccessRequest("allow", "ann", Grants(admin=True), sha256_of(admin)))
    PRINCIPAL.set(principal_of(server.server.node, admin))
    await handle(AccessRequest("allow", "web", Grants(resolve=("*",)), sha256_of(reader)))
    await handle(AccessRequest("enforce"))

    for token, output in ((admin, "disk full"), (reader, "")):
        headers = {"Authorization": f"Bearer {token}"}
        failure = {"id": "o-2", "why": "check 'db' is critical", "output": output}
        overview = (await server.request("/api/v1/overview", headers=headers)).json()
        assert overview["failures"] == {"orders": failure}
        past = (await server.request("/api/v1/past/orders", headers=headers)).json()
        assert past["failures"] == [failure]


async def test_pages_list_each_service_and_key_once(world: World) -> None:
    for name in "abcde":
        await world.register(name, "1")
        await world.post("/api/v1/keys", {"key": name, "value": "", "revision": 0}, 200)

    for offset, after, names in ((0, "", "ab"), (2, "b", "cd"), (4, "d", "e")):
        overview = await world.get(f"/api/v1/overview?limit=2&offset={offset}")
        assert [each["service"] for each in overview["services"]] == list(names)
        assert overview["matching"] == 5
        page = await world.get(f"/api/v1/keys?limit=2&after={after}")
        assert [each["key"] for each in page["keys"]] == list(names)
        assert page["has_more"] == (names != "e")


async def test_audit_pages_continue_where_the_last_one_ended(tmp_path: Path) -> None:
    token = token_of(bytes(32))
    async with mounted(NodeConfig(data_dir=str(tmp_path))) as server:
        allow = AccessRequest("allow", "ann", Grants(keys=("*",)), sha256_of(token))
        await server.features.identities.handle(allow)
        PRINCIPAL.set(principal_of(server.server.node, token))
        for name in "abcde":
            await server.features.keys.put(PutKey(name, b""))

        lines = (await server.request("/api/v1/audit?limit=2&offset=1")).json()["lines"]

        assert [line["did"][0]["key"] for line in lines] == ["d", "c"]
        await server.request("/api/v1/audit?offset=10001", 400)


@pytest.mark.parametrize("query", ["audit?offset=10001", "audit?limit=x", "overview?order="])
async def test_invalid_parameter_is_rejected_without_a_data_directory(
    world: World, query: str
) -> None:
    await world.get(f"/api/v1/{query}", 400)


async def test_only_a_new_version_counts_as_a_deployment(world: World) -> None:
    await world.register("orders", "a", version="1")
    await world.delete(f"{of('orders')}/instances/a", 200)
    for name, version in (("a", "1"), ("b", "1"), ("a", "2"), ("b", "2"), ("b", "1"), ("c", "")):
        await world.register("orders", name, version=version)
    await world.put("/api/v1/splits/orders", {"shares": {"2": 100}}, 200)

    releases = await world.get("/api/v1/releases/orders")

    assert [each["version"] for each in releases["deployments"]] == ["1", "2", "1"]
    assert [each["split"]["shares"] for each in releases["splits"]] == [{"2": 100}]
    assert (await world.get("/api/v1/overview"))["splits"]["orders"]["shares"] == {"2": 100}


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("health", ["down", "hung", "failing", "busy", "slow", "quiet"]),
        ("rate", ["busy", "failing", "slow", "hung", "down", "quiet"]),
        ("errors", ["failing", "busy", "hung", "slow", "down", "quiet"]),
        ("p99", ["slow", "busy", "failing", "down", "hung", "quiet"]),
    ],
)
async def test_overview_is_sorted_by_traffic(world: World, order: str, expected: list[str]) -> None:
    for name in sorted(expected):
        await world.register(name, "1", health="critical" if name == "down" else "passing")
    assert (await world.get("/api/v1/overview"))["with_bad_calls"] is None
    store = world.features.traffic.store
    for name, counts in (
        ("busy", Counts(900, 0, {20: 900})),
        ("failing", Counts(100, 2, {10: 98})),
        ("slow", Counts(10, 0, {40: 10})),
        ("hung", Counts(overdue=3)),
    ):
        period = (store.end * SLOT_S, (store.end + 1) * SLOT_S)
        store.add(Reporter("", "web", is_own=True), name, [], {"": counts}, period)
    list(store.close_until((store.end + 1) * SLOT_S))

    overview = await world.get(f"/api/v1/overview?order={order}")

    assert [each["service"] for each in overview["services"]] == expected
    assert overview["with_bad_calls"] == 2


async def test_rollout_is_listed_before_other_healthy_services(world: World) -> None:
    for name in "abcd":
        await world.register(name, "1", version="1", health="warning" if name == "d" else "passing")
    await world.put("/api/v1/rollouts/c", {"version": "2"}, 200)

    overview = await world.get("/api/v1/overview")

    assert [each["service"] for each in overview["services"]] == ["d", "c", "a", "b"]


async def test_overview_shows_that_traffic_is_not_collected(world: World) -> None:
    assert (await world.get("/api/v1/overview"))["is_traffic_collected"]
    async with mounted(traffic=False) as server:
        assert not (await server.request("/api/v1/overview")).json()["is_traffic_collected"]


async def test_cluster_report_lists_dead_agents_first(world: World) -> None:
    for name in ("m-1", "m-2", "m-3"):
        await world.features.agents.report(AgentReport(name, f"127.0.0.{name[-1]}"))
    await world.features.checks.report("", "", ALIVE, "critical", "", node="m-3")

    report = await world.get("/api/v1/cluster?limit=2")

    assert (report["agent_count"], report["agents_down"]) == (3, 1)
    assert [(each["name"], each["address"], each["is_alive"]) for each in report["agents"]] == [
        ("m-3", "127.0.0.3", False),
        ("m-1", "127.0.0.1", True),
    ]
    (details,) = report["details"].values()
    assert (details["disk_bytes"], details["backups"]) == (None, None)
