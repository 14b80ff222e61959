"""Tests for the files and the endpoints that the console uses."""

import re
from contextlib import AsyncExitStack
from hashlib import sha256
from importlib import resources
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.access import act_for
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.rest.harness import RestHarness, path_of
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.health_checks import ALIVE
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost._base.protocol.native.commands import Apply, PutKey
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.reports.traffic import Counts
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.traffic.slots import SLOT_S, Reporter
from waypost._server.registry.auth.principals import principal_of


@pytest.mark.slow
async def test_libraries_are_unmodified_compressed_and_cached(rest: RestHarness) -> None:
    folder = resources.files("waypost._server.api.rest").joinpath("console/vendor")
    listed = re.findall(
        r"^([0-9a-f]{64}) (\S+)", folder.joinpath("README.txt").read_text(), re.MULTILINE
    )
    present = {each.name for each in folder.iterdir() if not each.name.endswith(".txt")}
    assert {name for _, name in listed} == present

    for digest, name in listed:
        for encoding in ("gzip", "identity"):
            headers = {"accept-encoding": encoding}
            response = await rest.request("GET", f"/console/{name}", 200, headers=headers)
            assert sha256(response.content).hexdigest() == digest
            assert response.headers.get("content-encoding", "identity") == encoding
            assert "immutable" in response.headers["cache-control"]
            assert "default-src 'none'" in response.headers["content-security-policy"]
    own = await rest.request("GET", "/console/main.js", 200)
    assert own.headers["cache-control"] == "no-cache"
    await rest.request("GET", "/console/vendor", 404)


async def test_failing_check_output_is_shown_only_with_the_grant(server: LocalServer) -> None:
    for name in ("o-1", "o-2"):
        await server.register("orders", name)
    check = f"{path_of('orders')}/instances/o-2/checks/db"
    await server.request(check, method="PUT", json={"kind": "ttl", "ttl": 60})
    result = {"status": "critical", "output": "disk full"}
    await server.request(f"{check}/report", method="POST", json=result)
    await enforce(server, {"web": Grants(resolve=("*",))})

    for token, output in ((ADMIN_TOKEN, "disk full"), (token_for("web"), "")):
        headers = {"Authorization": f"Bearer {token}"}
        failure = {"id": "o-2", "why": "check 'db' is critical", "output": output}
        overview = (await server.request("/api/v1/overview", headers=headers)).json()
        assert overview["failures"] == {"orders": failure}
        past = (await server.request("/api/v1/past/orders", headers=headers)).json()
        assert past["failures"] == [failure]


@pytest.mark.slow
@pytest.mark.grants("operate")
async def test_namespace_filters_the_views(server: LocalServer) -> None:
    calls = {"a/web": "b/db", "b/db": "db", "db": "a/db"}

    async def get(path: str, namespace: str) -> Any:
        return (await server.request(f"/api/v1/{path}?namespace={namespace}")).json()

    async def edges(namespace: str) -> list[tuple[str, str]]:
        graph = await get("graph", namespace)
        return [(each["consumer"], each["service"]) for each in graph["dependencies"]]

    async with AsyncExitStack() as stack:
        await server.register("a/db", "d-1")
        services = []  # A service is watched only while it is referenced.
        for name, callee in calls.items():
            client = await stack.enter_async_context(waypost.connect(server.native_address))
            await client.register(name, port=1)
            services.append(client.service(callee))
        watched = server.node.observers.consumers.by_service
        await wait_until(lambda: sum(map(len, watched.values())) == len(calls))

        everything = ["a/db", "a/web", "b/db", "db"]
        for namespace, names in (("", everything), ("a", everything[:2]), ("/", ["db"])):
            overview, history = await get("overview", namespace), await get("history", namespace)
            assert sorted(each["service"] for each in overview["services"]) == names
            assert sorted({each["instance"]["service"] for each in history["changes"]}) == names
            assert overview["namespaces"] == ["/", "a", "b"]
        assert await edges("") == [("a/web", "b/db"), ("b/db", "db"), ("db", "a/db")]
        assert await edges("a") == [("a/web", "b/db"), ("db", "a/db")]


@pytest.mark.grants("operate")
async def test_declarations_need_the_resolve_grant(server: LocalServer) -> None:
    plan = RolloutPlan(notify_url="http://hooks.invalid/secret")
    declared = {name: DeclaredService(rollout=plan) for name in ("a/web", "b/web")}
    await server.features.registry.write([Apply("git", declared)])
    await enforce(server, {"web": Grants(resolve=("a/web",))})
    headers = {"Authorization": f"Bearer {token_for('web')}"}

    own = await server.request("/api/v1/past/a/web", headers=headers)
    assert own.json()["details"]["declared"]["source"] == "git"
    assert "secret" not in own.text
    await server.request("/api/v1/past/b/web", 403, headers=headers)
    assert (await server.request("/api/v1/overview", headers=headers)).json()["namespaces"] == ["a"]


@pytest.mark.grants("operate")
async def test_menu_has_the_namespaces_of_visible_programs(server: LocalServer) -> None:
    programs = Apply("git", workers={"a/mail": DeclaredWorker()}, jobs={"b/sum": DeclaredJob()})
    await server.features.registry.write([programs])
    await enforce(server, {"web": Grants(resolve=("b/*",))})

    for token, menu in ((ADMIN_TOKEN, ["a", "b"]), (token_for("web"), ["b"])):
        headers = {"Authorization": f"Bearer {token}"}
        overview = await server.request("/api/v1/overview", headers=headers)
        assert overview.json()["namespaces"] == menu


@pytest.mark.slow
@pytest.mark.grants("viewer", "keys")
async def test_pages_list_each_service_and_key_once(rest: RestHarness) -> None:
    for name in "abcde":
        await rest.register(name, "1")
        await rest.post("/api/v1/keys", {"key": name, "value": "", "revision": 0}, 200)

    for offset, after, names in ((0, "", "ab"), (2, "b", "cd"), (4, "d", "e")):
        overview = await rest.get(f"/api/v1/overview?limit=2&offset={offset}")
        assert [each["service"] for each in overview["services"]] == list(names)
        assert overview["matching"] == 5
        page = await rest.get(f"/api/v1/keys?limit=2&after={after}")
        assert [each["key"] for each in page["keys"]] == list(names)
        assert page["has_more"] == (names != "e")


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_audit_pages_continue_where_the_last_one_ended(tmp_path: Path) -> None:
    token = token_of(bytes(32))
    async with running_server(NodeConfig(data_dir=str(tmp_path))) as server:
        allow = AccessRequest("allow", "ann", Grants(keys=("*",)), sha256_of(token))
        await server.features.identities.handle(allow)
        act_for(principal_of(server.node, token))
        for name in "abcde":
            await server.features.keys.put(PutKey(f"/{name}", b""))

        lines = (await server.request("/api/v1/audit?limit=2&offset=1")).json()["lines"]

        assert [line["did"][0]["key"] for line in lines] == ["/d", "/c"]
        await server.request("/api/v1/audit?offset=10001", 400)


@pytest.mark.parametrize("query", ["audit?offset=10001", "audit?limit=x", "overview?order="])
@pytest.mark.grants("viewer")
async def test_invalid_parameter_gets_400_without_a_data_directory(
    rest: RestHarness, query: str
) -> None:
    await rest.get(f"/api/v1/{query}", 400)


@pytest.mark.grants("operate")
async def test_only_a_new_version_counts_as_a_deployment(rest: RestHarness) -> None:
    await rest.register("orders", "a", version="1")
    await rest.delete(f"{path_of('orders')}/instances/a", 200)
    for name, version in (("a", "1"), ("b", "1"), ("a", "2"), ("b", "2"), ("b", "1"), ("c", "")):
        await rest.register("orders", name, version=version)
    await rest.put("/api/v1/splits/orders", {"shares": {"2": 100}}, 200)

    releases = await rest.get("/api/v1/releases/orders")

    assert [each["version"] for each in releases["deployments"]] == ["1", "2", "1"]
    assert [each["split"]["shares"] for each in releases["splits"]] == [{"2": 100}]
    assert (await rest.get("/api/v1/overview"))["splits"]["orders"]["shares"] == {"2": 100}


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("health", ["down", "hung", "failing", "busy", "slow", "quiet"]),
        ("rate", ["busy", "failing", "slow", "hung", "down", "quiet"]),
        ("errors", ["failing", "busy", "slow", "down", "hung", "quiet"]),
        ("p99", ["slow", "busy", "failing", "down", "hung", "quiet"]),
    ],
)
@pytest.mark.virtual_time
async def test_overview_is_sorted_by_traffic(
    rest: RestHarness, order: str, expected: list[str]
) -> None:
    for name in sorted(expected):
        await rest.register(name, "1", health="critical" if name == "down" else "passing")
    assert (await rest.get("/api/v1/overview"))["with_bad_calls"] is None
    store = rest.features.traffic.store
    for name, counts in (
        ("busy", Counts(900, 0, {20: 900})),
        ("failing", Counts(100, 10, {10: 90})),
        ("slow", Counts(10, 0, {40: 10})),
        ("hung", Counts(overdue=3)),
    ):
        period = (store.end * SLOT_S, (store.end + 1) * SLOT_S)
        store.add(Reporter("", "web", is_own=True), name, [], {"": counts}, period)
    list(store.close_until((store.end + 1) * SLOT_S))

    overview = await rest.get(f"/api/v1/overview?order={order}")

    assert [each["service"] for each in overview["services"]] == expected
    assert (overview["with_bad_calls"], overview["without_reports"]) == (2, len(expected) - 4)


@pytest.mark.grants("operate")
async def test_rollout_is_listed_before_other_healthy_services(rest: RestHarness) -> None:
    for name in "abcd":
        await rest.register(name, "1", version="1", health="warning" if name == "d" else "passing")
    await rest.put("/api/v1/rollouts/c", {"version": "2"}, 200)

    overview = await rest.get("/api/v1/overview")

    assert [each["service"] for each in overview["services"]] == ["d", "c", "a", "b"]


@pytest.mark.grants("viewer")
async def test_cluster_report_lists_dead_agents_first(rest: RestHarness) -> None:
    for name in ("m-1", "m-2", "m-3"):
        await rest.features.agents.report(AgentReport(name, f"127.0.0.{name[-1]}"))
    await rest.features.checks.report("", "", ALIVE, "critical", "", node="m-3")

    report = await rest.get("/api/v1/cluster?limit=2")

    assert (report["agent_count"], report["agents_down"]) == (3, 1)
    assert [(each["name"], each["address"], each["is_alive"]) for each in report["agents"]] == [
        ("m-3", "127.0.0.3", False),
        ("m-1", "127.0.0.1", True),
    ]
    (details,) = report["details"].values()
    assert (details["disk_bytes"], details["backups"]) == (None, None)
