"""Tests for each operation of the HTTP API, over a real connection."""

import asyncio
import json

import pytest

from tests.unit.server.api.rest.world import INSTANCE, World, of, until
from waypost._protocol.problems import NodeProblem
from waypost._protocol.wire import Verified
from waypost._server.features.checks.reachability import Reachability
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import Health

WEB_1 = of("web") + "/instances/web-1"


async def test_resolve_returns_every_registered_field(world: World) -> None:
    output = {
        "host": "127.0.0.1",
        "port": world.port,
        "weight": 2.5,
        "zone": "a",
        "version": "1.2",
        "tags": ["blue", "green"],
        "meta": {"team": "größe\n"},
        "ports": {"metrics": 9100},
    }

    registered = await world.put(WEB_1, {**output, "health": "warning", "why": "new"}, 201)
    response = await world.get(of("web"))

    (instance,) = response.pop("instances")
    assert response == {
        "service": "web",
        "revision": registered["revision"],
        "age_ms": 0,
        "source": "leader",
    }
    assert instance.pop("since_ms") > 0
    assert instance == {
        **output,
        "id": "web-1",
        "service": "web",
        "incarnation": registered["incarnation"],
        "node": "",
        "health": "warning",
        "why": "new",
        "suspect": False,
        "session": "lease:web/web-1",
        "revision": registered["revision"],
    }


async def test_a_second_registration_refreshes_the_first(world: World) -> None:
    first = await world.put(WEB_1, {"host": "127.1.0.1", "port": 1}, 201)
    second = await world.put(WEB_1, {"host": "127.1.0.1", "port": 1, "version": "2"}, 200)

    assert second["incarnation"] == first["incarnation"]
    assert second["revision"] > first["revision"]
    (instance,) = (await world.get(of("web")))["instances"]
    assert instance["version"] == "2"


async def test_an_older_copy_touches_nothing_of_one_that_took_its_id_over(world: World) -> None:
    old = (await world.put(WEB_1, {"host": "127.1.0.1", "port": 1, "ttl": 5}, 201))["incarnation"]
    new = await world.put(WEB_1, {"host": "127.1.0.1", "port": 2, "ttl": 5}, 200)
    assert new["incarnation"] > old

    late = {"host": "127.1.0.1", "port": 1, "ttl": 1, "incarnation": old}
    page = f"{WEB_1}/checks/page"
    refused = [
        await world.post(f"{WEB_1}/drain", {"deadline": 0, "incarnation": old}, 409),
        await world.post(f"{WEB_1}/health", {"health": "critical", "incarnation": old}, 409),
        await world.post(f"{WEB_1}/renew?incarnation={old}", None, 409),
        await world.post(f"{WEB_1}/undrain?incarnation={old}", None, 409),
        await world.put(f"{page}?incarnation={old}", {"kind": "ttl", "ttl": 1}, 409),
        await world.post(f"{page}/report?incarnation={old}", {"status": "critical"}, 409),
        await world.delete(f"{page}?incarnation={old}", 409),
        await world.put(WEB_1, late, 409),
        await world.delete(f"{WEB_1}?incarnation={old}", 409),
    ]

    assert {problem["code"] for problem in refused} == {"superseded"}
    (instance,) = (await world.get(of("web")))["instances"]
    assert (instance["port"], instance["health"]) == (2, "passing")
    (lease,) = world.node.sessions
    assert lease.ttl_ns == 5_000_000_000


async def test_highest_incarnation_does_not_block_later_registrations(world: World) -> None:
    await world.put(WEB_1, {**INSTANCE, "incarnation": 2**53 - 1}, 201)

    for port in (1, 2):
        await world.put(WEB_1, {**INSTANCE, "port": port}, 200)
        await world.put(f"{of('api')}/instances/{port}", INSTANCE, 201)


async def test_a_copy_at_another_address_is_rid_of_the_older_one_s_checks(world: World) -> None:
    page = {"id": "page", "kind": "http", "target": "http://127.1.0.1:1/"}
    await world.put(WEB_1, {"host": "127.1.0.1", "port": 1, "checks": [page]}, 201)
    await world.put(WEB_1, {"host": "127.1.0.1", "port": 1})
    assert (await world.get(f"{WEB_1}/checks"))["checks"]

    await world.put(WEB_1, {"host": "127.1.0.1", "port": 2})

    assert (await world.get(f"{WEB_1}/checks"))["checks"] == []
    (instance,) = (await world.get(of("web")))["instances"]
    assert (instance["port"], instance["health"]) == (2, "passing")


async def test_a_lease_is_of_ten_seconds_unless_another_is_asked_for(world: World) -> None:
    plain = await world.put(WEB_1, {"host": "127.1.0.1", "port": 1})
    short = await world.put(
        of("web") + "/instances/web-2", {"host": "127.1.0.1", "port": 1, "ttl": 0.5}
    )

    assert plain["ttl"] == 10.0
    assert short["ttl"] == 0.5
    assert {held.ttl_ns for held in world.node.sessions} == {10_000_000_000, 500_000_000}


async def test_a_ttl_of_zero_asks_for_no_lease(world: World) -> None:
    registered = await world.put(WEB_1, {"host": "127.1.0.1", "port": 1, "ttl": 0})

    assert registered["ttl"] == 0
    (instance,) = (await world.get(of("web")))["instances"]
    assert instance["session"] == ""
    assert len(world.node.sessions) == 0


@pytest.mark.parametrize("is_renewal", [False, True])
async def test_unreachable_address_is_reported_once_in_a_later_response(
    world: World, caplog: pytest.LogCaptureFixture, is_renewal: bool
) -> None:
    async def next_warnings() -> list[str]:
        if is_renewal:
            return (await world.post(f"{WEB_1}/renew")).get("warnings", [])
        return (await world.put(WEB_1, body))["warnings"]

    caplog.set_level("INFO", "waypost.server")
    body = {"host": "127.0.0.1", "port": 1, "ttl": 600}
    assert (await world.put(WEB_1, body, 201))["warnings"] == []
    await until(lambda: "web/web-1 failed its test" in caplog.text)

    (warning,) = await next_warnings()
    assert "127.0.0.1:1" in warning
    assert await next_warnings() == []


async def test_only_new_and_changed_addresses_are_tested_and_no_response_waits(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    tested: list[int] = []

    async def never_finishes(_self: Reachability, _host: str, port: int, _seen_as: str) -> Verified:
        tested.append(port)
        return await asyncio.get_running_loop().create_future()

    monkeypatch.setattr(Reachability, "test", never_finishes)
    await world.register("web", "a", port=1)
    await until(lambda: tested == [1])
    await world.register("web", "a", port=1, version="2")
    await world.register("web", "b", port=2)
    await until(lambda: tested == [1, 2])
    await world.register("web", "a", port=3)
    await until(lambda: tested == [1, 2, 3])


async def test_a_renewal_keeps_the_lease(world: World) -> None:
    # The address accepts connections. Otherwise, the renewal could return a warning about it.
    await world.put(WEB_1, {"host": "127.0.0.1", "port": world.port})
    (held,) = world.node.sessions
    before = held.last_contact_ns

    renewed = await world.post(WEB_1 + "/renew", status=200)

    assert held.last_contact_ns > before
    assert renewed == {"revision": world.node.revision}


async def test_a_drained_instance_can_be_put_back(world: World) -> None:
    await world.register("web", "web-1")
    await world.post(f"{WEB_1}/drain", None)
    assert (await world.get("/api/v1/services/web"))["instances"] == []

    await world.post(f"{WEB_1}/undrain", None, 200)

    (back,) = (await world.get("/api/v1/services/web"))["instances"]
    assert back["health"] == "passing"


async def test_unknown_instance_cannot_be_changed(world: World) -> None:
    for operation, body in (
        ("renew", None),
        ("health", {"health": "passing"}),
        ("drain", None),
        ("undrain", None),
    ):
        problem = await world.post(f"{WEB_1}/{operation}", body, 404)
        assert problem["code"] == "unknown-service", operation
    assert (await world.delete(WEB_1, 404))["code"] == "unknown-service"

    await world.register("web", "web-2")
    for operation, body in (
        ("renew", None),
        ("health", {"health": "passing"}),
        ("drain", None),
        ("undrain", None),
    ):
        problem = await world.post(f"{WEB_1}/{operation}", body, 404)
        assert problem["code"] == "unknown-instance", operation
    assert (await world.delete(WEB_1, 404))["code"] == "unknown-instance"


async def test_a_service_with_no_healthy_instance_is_known_and_empty(world: World) -> None:
    await world.register("web", "web-1")

    response = await world.post(WEB_1 + "/health", {"health": "critical", "why": "disk"}, 200)

    assert response == {"revision": world.node.revision}
    assert (await world.get(of("web")))["instances"] == []
    (instance,) = (await world.get(of("web") + "?health=any"))["instances"]
    assert (instance["health"], instance["why"]) == ("critical", "disk")


async def test_a_service_that_nobody_registered_is_unknown(world: World) -> None:
    for path in (of("web"), of("web") + "?health=any"):
        problem = await world.get(path, 404)
        assert problem["code"] == "unknown-service"
        assert "'web'" in problem["detail"]


async def test_a_drained_instance_leaves_resolution(world: World) -> None:
    await world.register("web", "web-1")
    await world.register("web", "web-2")

    drained = await world.post(WEB_1 + "/drain", {"deadline": 1}, 200)

    assert drained == {"revision": world.node.revision, "watchers": 0, "unseen": 0}
    assert [i["id"] for i in (await world.get(of("web")))["instances"]] == ["web-2"]


async def test_a_drain_without_a_body_has_a_deadline_of_its_own(world: World) -> None:
    await world.register("web", "web-1")

    assert (await world.post(WEB_1 + "/drain", status=200))["unseen"] == 0


async def test_a_removed_instance_is_gone(world: World) -> None:
    await world.put(WEB_1, {"host": "127.1.0.1", "port": 1})

    assert await world.delete(WEB_1, 200) == {"revision": world.node.revision}
    await world.get(of("web"), 404)
    assert len(world.node.sessions) == 0


async def test_an_older_life_of_an_instance_is_refused(world: World) -> None:
    old = (await world.register("web", "web-1"))["incarnation"]
    await world.delete(WEB_1, 200)
    new = (await world.register("web", "web-1"))["incarnation"]

    refused = [
        await world.put(WEB_1, {**INSTANCE, "incarnation": old}, 409),
        await world.post(WEB_1 + "/health", {"health": "critical", "incarnation": old}, 409),
        await world.delete(f"{WEB_1}?incarnation={old}", 409),
    ]

    assert {problem["code"] for problem in refused} == {"superseded"}
    await world.put(WEB_1, {**INSTANCE, "incarnation": new}, 200)
    await world.delete(f"{WEB_1}?incarnation={new}", 200)


@pytest.mark.parametrize(
    ("method", "path", "body", "message"),
    [
        ("GET", of("web") + "?health=pasing", None, "Did you mean 'passing'?"),
        ("GET", of("web") + "?helth=passing", None, "Did you mean 'health'?"),
        ("PUT", WEB_1, {"host": "127.1.0.1", "prot": 1}, "Did you mean 'port'?"),
        (
            "PUT",
            WEB_1,
            {"host": "127.1.0.1", "port": 1, "health": "up"},
            "draining, passing, starting",
        ),
        ("PUT", WEB_1, {"host": "h:80", "port": 80}, "includes a port. Pass 'h'"),
        ("PUT", f"{WEB_1}/checks/c", {"kind": "htp"}, "Did you mean 'http'?"),
        (
            "POST",
            "/api/v1/batch",
            {"items": [{"op": "regster", "service": "a", "id": "b"}]},
            (
                "'items[0].op' is invalid. "
                "'regster' is not one of register, renew, deregister, set_health"
            ),
        ),
        (
            "PUT",
            WEB_1,
            {
                "host": "127.1.0.1",
                "port": 1,
                "checks": [{"id": "c", "kind": "tcp", "targt": "h:1"}],
            },
            "Did you mean 'target'?",
        ),
    ],
)
async def test_a_wrong_word_is_answered_with_those_that_are_allowed(
    world: World, method: str, path: str, body: object, message: str
) -> None:
    assert message in (await world.request(method, path, 400, json=body)).json()["detail"]


async def test_every_service_is_listed_in_numbers(world: World) -> None:
    await world.register("web", "web-1")
    await world.register("web", "web-2", health="critical")
    last = await world.register("team-a/orders", "o-1")

    listed = await world.get("/api/v1/services")
    for each in listed["services"]:
        records = (await world.get(f"{of(each['service'])}?health=any"))["instances"]
        assert each.pop("since_ms") == max(record["since_ms"] for record in records)
    assert listed == {
        "revision": last["revision"],
        "age_ms": 0,
        "source": "leader",
        "services": [
            {"service": "team-a/orders", "instances": 1, "pickable": 1, "revision": 3},
            {"service": "web", "instances": 2, "pickable": 1, "revision": 2},
        ],
    }


@pytest.mark.parametrize("path", ["team-a/orders", "team-a%2Forders", "team-a%2forders"])
async def test_a_namespace_is_written_before_a_slash_escaped_or_not(
    world: World, path: str
) -> None:
    instance = of(path) + "/instances/o-1"
    await world.put(instance, INSTANCE, 201)
    await world.post(instance + "/renew", status=200)
    await world.post(instance + "/health", {"health": "warning"}, 200)

    for resolved in (of(path), of(path) + "?zone="):
        assert [i["id"] for i in (await world.get(resolved))["instances"]] == ["o-1"], resolved
    await world.get(of("orders"), 404)
    await world.post(instance + "/drain", status=200)
    await world.delete(instance, 200)


@pytest.mark.parametrize(
    ("query", "ids"),
    [
        ("", "abc"),
        ("health=any", "abcde"),
        ("health=critical", "d"),
        ("health=passing&zone=x", "a"),
        ("zone=x", "ab"),
        ("zone=none", ""),
        ("tag=red", "ac"),
        ("tag=red&tag=big", "c"),
        ("version=2", "b"),
        ("meta.team=core", "b"),
        ("meta.team=core&meta.a%2Eb=1", "b"),
        ("meta.team=core&meta.a.b=2", ""),
        ("consistency=linearizable", "abc"),
        ("consistency=default&max_stale=0", "abc"),
        ("max_stale=2s", "abc"),
        ("max_stale=500ms", "abc"),
        ("max_stale=1.5", "abc"),
    ],
)
async def test_every_condition_must_hold(world: World, query: str, ids: str) -> None:
    await world.register("web", "a", zone="x", tags=["red"])
    await world.register(
        "web", "b", zone="x", health="warning", version="2", meta={"team": "core", "a.b": "1"}
    )
    await world.register("web", "c", tags=["red", "big"])
    await world.register("web", "d", health="critical")
    await world.register("web", "e", weight=0)

    response = await world.get(f"{of('web')}?{query}")

    assert "".join(i["id"] for i in response["instances"]) == ids


async def test_the_short_way_and_the_long_way_give_the_same_answer(world: World) -> None:
    await world.register("web", "a", meta={"k": 'v"\\\u2028'})
    await world.register("web", "b")

    short = await world.request("GET", of("web"), 200)
    long = await world.request("GET", of("web") + "?health=resolvable", 200)

    assert short.content == long.content
    assert short.headers["etag"] == long.headers["etag"]
    assert short.headers["content-type"] == long.headers["content-type"]


@pytest.mark.parametrize("query", ["", "?health=any"])
async def test_an_answer_that_the_client_has_already_is_not_sent_again(
    world: World, query: str
) -> None:
    await world.register("web", "a")
    path = of("web") + query
    tag = (await world.request("GET", path, 200)).headers["etag"]

    await world.register("other", "a")  # moves the revision, and not this service
    same = await world.request("GET", path, 304, headers={"if-none-match": tag})
    await world.register("web", "b")
    changed = await world.request("GET", path, 200, headers={"if-none-match": tag})

    assert same.content == b""
    assert same.headers["etag"] == tag
    assert changed.headers["etag"] != tag


@pytest.mark.parametrize(
    "form",
    [
        "{weak}",
        '"{digits}"',
        "{digits}",
        '"another", {weak}',
        'W/"another",{weak} , "a third"',
        '"{digits}-gzip"',
        "*",
    ],
)
@pytest.mark.parametrize("query", ["", "?health=any"])
async def test_a_tag_that_the_client_has_is_found_however_it_is_written(
    world: World, query: str, form: str
) -> None:
    await world.register("web", "a")
    path = of("web") + query
    weak = (await world.request("GET", path, 200)).headers["etag"]
    given = form.format(weak=weak, digits=weak[3:-1])

    await world.request("GET", path, 304, headers={"if-none-match": given})
    several = [("if-none-match", '"another"'), ("if-none-match", given)]
    await world.request("GET", path, 304, headers=several)
    for other in ('"another"', 'W/"0"', "", '"*"'):
        await world.request("GET", path, 200, headers={"if-none-match": other})


async def test_head_tells_what_get_would(world: World) -> None:
    await world.register("web", "a")
    for path in ("/", "/healthz", "/api/v1/services", of("web")):
        head = await world.request("HEAD", path, 200)
        got = await world.request("GET", path, 200)
        assert head.content == b""
        for name in ("content-type", "content-length", "etag"):
            assert head.headers.get(name) == got.headers.get(name), (path, name)
    assert (await world.request("HEAD", of("nobody"))).status_code == 404


# Many changes at once


async def test_a_batch_is_one_entry_of_the_log(world: World) -> None:
    await world.register("web", "old")
    await world.put(of("web") + "/instances/leased", {"host": "127.1.0.1", "port": 1})
    before = world.node.revision
    batch = [
        {"op": "register", "service": "web", "id": "new", **INSTANCE},
        {"op": "register", "service": "api", "id": "new", "host": "127.1.0.1", "port": 1, "ttl": 3},
        {"op": "set_health", "service": "web", "id": "old", "health": "critical", "why": "x"},
        {"op": "renew", "service": "web", "id": "leased"},
        {"op": "deregister", "service": "web", "id": "nobody"},
    ]

    response = await world.post("/api/v1/batch", {"items": batch}, 200)

    assert response["revision"] == before + 1 == world.node.revision
    statuses = [result["status"] for result in response["results"]]
    assert statuses == [200, 200, 200, 200, 404]
    assert response["results"][0]["incarnation"] > 0
    assert "incarnation" not in response["results"][2]
    assert response["results"][4]["error"]["code"] == "unknown-instance"
    known = {
        i["id"]: i["health"] for i in (await world.get(of("web") + "?health=any"))["instances"]
    }
    assert known == {"old": "critical", "leased": "passing", "new": "passing"}


async def test_nothing_of_a_batch_with_an_invalid_item_is_done(world: World) -> None:
    good = {"op": "register", "service": "web", "id": "a", **INSTANCE}
    bad = {"op": "register", "service": "web", "id": "b", **INSTANCE, "port": 0}

    problem = await world.post("/api/v1/batch", {"items": [good, bad]}, 400)

    assert problem["field"] == "items[1].port"
    assert "65535" in problem["detail"]
    await world.get(of("web"), 404)


async def test_an_empty_batch_does_nothing(world: World) -> None:
    await world.register("web", "a")

    response = await world.post("/api/v1/batch", {"items": []}, 200)

    assert response == {"revision": world.node.revision, "results": []}


async def test_a_batch_has_a_limit(world: World) -> None:
    item = {"op": "renew", "service": "web", "id": "a"}

    problem = await world.post("/api/v1/batch", {"items": [item] * 1001}, 400)

    assert problem["field"] == "items"
    assert "1000" in problem["detail"]


# The node


async def test_the_node_says_how_it_is(world: World) -> None:
    await world.register("web", "a")

    status = await world.get("/api/v1/status")

    assert status["node"] == world.node.name
    assert status["instances"] == 1
    assert status["role"] == "leader"
    assert status["members"] == list(world.registry.status().members)


class Leaderless(NodeRegistry):
    def __init__(self, node: Node) -> None:
        super().__init__(node)
        node.problems.add_readiness(lambda: [NodeProblem("NoQuorum", "critical", "no leader")])


@pytest.mark.parametrize("registry_class", [Leaderless])
async def test_a_process_may_be_alive_and_not_ready(world: World) -> None:
    assert await world.get("/healthz") == {"status": "alive"}
    problem = await world.get("/readyz", 503)
    assert problem["code"] == "not-ready"
    assert problem["retryable"] is True
    assert "no leader" in problem["detail"]


async def test_a_node_that_takes_writes_is_ready(world: World) -> None:
    assert await world.get("/readyz") == {"status": "ready"}


async def test_the_page_asks_nothing_of_anybody_else(world: World) -> None:
    page = await world.request("GET", "/", 200)

    assert page.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in page.headers["content-security-policy"]
    text = page.text.replace("http://www.w3.org/2000/svg", "")
    assert "http://" not in text
    assert "https://" not in text
    assert "innerHTML" not in text


@pytest.mark.parametrize("health", ["starting", "passing", "warning", "critical", "draining"])
async def test_every_health_can_be_reported(world: World, health: Health) -> None:
    await world.register("web", "web-1")

    await world.post(WEB_1 + "/health", {"health": health}, 200)

    record = world.registry.unfiltered.record("web", "web-1")
    assert record.health == health


async def test_answers_are_json_also_to_the_last_byte(world: World) -> None:
    await world.register("web", "a", meta={"k": "\x00\x1f\u2029</script>"})

    for path in (of("web"), of("web") + "?health=any", "/api/v1/services", "/openapi.json"):
        response = await world.request("GET", path, 200)
        assert response.headers["content-type"] == "application/json"
        json.loads(response.content)
