"""Tests for each operation of the HTTP API, over a real connection."""

import asyncio
import json

import pytest

from tests.support.waiting import wait_until
from tests.unit.server.api.rest.harness import INSTANCE, RestHarness, path_of
from waypost._base.protocol.native.provider_wire import Verified
from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.checks.reachability import Reachability
from waypost.model import Health

WEB_1 = path_of("web") + "/instances/web-1"


async def test_resolve_returns_every_registered_field(rest: RestHarness) -> None:
    fields = {
        "host": "127.0.0.1",
        "port": rest.port,
        "weight": 2.5,
        "zone": "a",
        "version": "1.2",
        "tags": ["blue", "green"],
        "meta": {"team": "größe\n"},
        "ports": {"metrics": 9100},
    }

    registered = await rest.put(WEB_1, {**fields, "health": "warning", "why": "new"}, 201)
    response = await rest.get(path_of("web"))

    (instance,) = response.pop("instances")
    assert response == {
        "service": "web",
        "revision": registered["revision"],
        "age_ms": 0,
        "source": "leader",
    }
    assert instance.pop("since_ms") > 0
    assert instance == {
        **fields,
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


async def test_second_registration_updates_the_instance(rest: RestHarness) -> None:
    first = await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1}, 201)
    second = await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1, "version": "2"}, 200)

    assert second["incarnation"] == first["incarnation"]
    assert second["revision"] > first["revision"]
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert instance["version"] == "2"


async def test_superseded_incarnation_cannot_change_its_successor(rest: RestHarness) -> None:
    old = (await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1, "ttl": 5}, 201))["incarnation"]
    new = await rest.put(WEB_1, {"host": "127.1.0.1", "port": 2, "ttl": 5}, 200)
    assert new["incarnation"] > old

    late = {"host": "127.1.0.1", "port": 1, "ttl": 1, "incarnation": old}
    page = f"{WEB_1}/checks/page"
    refused = [
        await rest.post(f"{WEB_1}/drain", {"deadline": 0, "incarnation": old}, 409),
        await rest.post(f"{WEB_1}/health", {"health": "critical", "incarnation": old}, 409),
        await rest.post(f"{WEB_1}/renew?incarnation={old}", None, 409),
        await rest.put(f"{page}?incarnation={old}", {"kind": "ttl", "ttl": 1}, 409),
        await rest.post(f"{page}/report?incarnation={old}", {"status": "critical"}, 409),
        await rest.delete(f"{page}?incarnation={old}", 409),
        await rest.put(WEB_1, late, 409),
        await rest.delete(f"{WEB_1}?incarnation={old}", 409),
    ]

    assert {problem["code"] for problem in refused} == {"superseded"}
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert (instance["port"], instance["health"]) == (2, "passing")
    (lease,) = rest.node.sessions
    assert lease.ttl_ns == 5_000_000_000


async def test_highest_incarnation_does_not_block_later_registrations(rest: RestHarness) -> None:
    await rest.put(WEB_1, {**INSTANCE, "incarnation": 2**53 - 1}, 201)

    for port in (1, 2):
        await rest.put(WEB_1, {**INSTANCE, "port": port}, 200)
        await rest.put(f"{path_of('api')}/instances/{port}", INSTANCE, 201)


async def test_takeover_from_another_address_drops_old_checks(rest: RestHarness) -> None:
    page = {"id": "page", "kind": "http", "target": "http://127.1.0.1:1/"}
    await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1, "checks": [page]}, 201)
    await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1})
    assert (await rest.get(f"{WEB_1}/checks"))["checks"]

    await rest.put(WEB_1, {"host": "127.1.0.1", "port": 2})

    assert (await rest.get(f"{WEB_1}/checks"))["checks"] == []
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert (instance["port"], instance["health"]) == (2, "passing")


@pytest.mark.parametrize("ttl", [0, 10])
async def test_concurrent_takeovers_get_different_incarnations(rest: RestHarness, ttl: int) -> None:
    bodies = [{"host": "127.1.0.1", "port": port, "ttl": ttl} for port in range(1, 9)]

    responses = await asyncio.gather(*(rest.put(WEB_1, body) for body in bodies))

    ports = {each["incarnation"]: port for port, each in enumerate(responses, 1)}
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert len(ports) == len(bodies)
    assert instance["port"] == ports[max(ports)]


async def test_ttl_defaults_to_ten_seconds(rest: RestHarness) -> None:
    plain = await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1})
    short = await rest.put(
        path_of("web") + "/instances/web-2", {"host": "127.1.0.1", "port": 1, "ttl": 0.5}
    )

    assert plain["ttl"] == 10.0
    assert short["ttl"] == 0.5
    assert {lease.ttl_ns for lease in rest.node.sessions} == {10_000_000_000, 500_000_000}


async def test_zero_ttl_creates_no_lease(rest: RestHarness) -> None:
    registered = await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1, "ttl": 0})

    assert registered["ttl"] == 0
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert instance["session"] == ""
    assert len(rest.node.sessions) == 0


@pytest.mark.parametrize("is_renewal", [False, True])
async def test_unreachable_address_is_reported_once_later(
    rest: RestHarness, caplog: pytest.LogCaptureFixture, is_renewal: bool
) -> None:
    async def next_warnings() -> list[str]:
        if is_renewal:
            return (await rest.post(f"{WEB_1}/renew")).get("warnings", [])
        return (await rest.put(WEB_1, body))["warnings"]

    caplog.set_level("INFO", "waypost.health_checks")
    body = {"host": "127.0.0.1", "port": 1, "ttl": 600}
    assert (await rest.put(WEB_1, body, 201))["warnings"] == []
    await wait_until(lambda: "web/web-1 failed its test" in caplog.text, "the address test fails")

    (warning,) = await next_warnings()
    assert "127.0.0.1:1" in warning
    assert await next_warnings() == []


async def test_only_new_addresses_are_tested_in_the_background(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    tested: list[int] = []
    may_finish = asyncio.Event()

    async def held(_self: Reachability, _host: str, port: int, *_: str) -> Verified:
        tested.append(port)
        await may_finish.wait()
        return Verified(True, "", "")

    monkeypatch.setattr(Reachability, "test", held)
    await rest.register("web", "a", port=1)
    await wait_until(lambda: tested == [1], "the first address is tested")
    await rest.register("web", "a", port=1, version="2")
    await rest.register("web", "b", port=2)
    may_finish.set()  # An address that arrives later may wait for the running test.
    await wait_until(lambda: tested == [1, 2], "the new address is tested")
    await rest.register("web", "a", port=3)
    await wait_until(lambda: tested == [1, 2, 3], "the changed address is tested")


async def test_renewal_extends_the_lease(rest: RestHarness) -> None:
    # The address accepts connections. Otherwise, the renewal could return a warning about it.
    await rest.put(WEB_1, {"host": "127.0.0.1", "port": rest.port})
    (lease,) = rest.node.sessions
    before = lease.last_contact_ns

    renewed = await rest.post(WEB_1 + "/renew", status=200)

    assert lease.last_contact_ns > before
    assert renewed == {"revision": rest.node.revision}


async def test_undrain_restores_the_instance(rest: RestHarness) -> None:
    await rest.register("web", "web-1")
    await rest.put(f"{WEB_1}/drain", {}, 200)
    assert (await rest.get("/api/v1/services/web"))["instances"] == []

    await rest.delete(f"{WEB_1}/drain", 200)

    (back,) = (await rest.get("/api/v1/services/web"))["instances"]
    assert back["health"] == "passing"


async def test_unknown_instance_cannot_be_changed(rest: RestHarness) -> None:
    for operation, body in (
        ("renew", None),
        ("health", {"health": "passing"}),
        ("drain", None),
    ):
        problem = await rest.post(f"{WEB_1}/{operation}", body, 404)
        assert problem["code"] == "unknown-service", operation
    assert (await rest.delete(WEB_1, 404))["code"] == "unknown-service"

    await rest.register("web", "web-2")
    for operation, body in (
        ("renew", None),
        ("health", {"health": "passing"}),
        ("drain", None),
    ):
        problem = await rest.post(f"{WEB_1}/{operation}", body, 404)
        assert problem["code"] == "unknown-instance", operation
    assert (await rest.delete(WEB_1, 404))["code"] == "unknown-instance"


async def test_service_without_healthy_instances_is_empty(rest: RestHarness) -> None:
    await rest.register("web", "web-1")

    response = await rest.post(WEB_1 + "/health", {"health": "critical", "why": "disk"}, 200)

    assert response == {"revision": rest.node.revision}
    assert (await rest.get(path_of("web")))["instances"] == []
    (instance,) = (await rest.get(path_of("web") + "?health=any"))["instances"]
    assert (instance["health"], instance["why"]) == ("critical", "disk")


async def test_unknown_service_gets_404(rest: RestHarness) -> None:
    for path in (path_of("web"), path_of("web") + "?health=any"):
        problem = await rest.get(path, 404)
        assert problem["code"] == "unknown-service"
        assert "'web'" in problem["detail"]


async def test_drained_instance_is_not_resolved(rest: RestHarness) -> None:
    await rest.register("web", "web-1")
    await rest.register("web", "web-2")

    drained = await rest.post(WEB_1 + "/drain", {"deadline": 1}, 200)

    assert drained == {
        "revision": rest.node.revision,
        "watchers": 0,
        "unseen": 0,
        "unreached": [],
        "connections": 0,
        "warning": "",
    }
    assert [i["id"] for i in (await rest.get(path_of("web")))["instances"]] == ["web-2"]


async def test_drain_without_body_uses_the_default_deadline(rest: RestHarness) -> None:
    await rest.register("web", "web-1")

    assert (await rest.post(WEB_1 + "/drain", status=200))["unseen"] == 0


async def test_deregistration_removes_instance_and_lease(rest: RestHarness) -> None:
    await rest.put(WEB_1, {"host": "127.1.0.1", "port": 1})

    assert await rest.delete(WEB_1, 200) == {"revision": rest.node.revision}
    await rest.get(path_of("web"), 404)
    assert len(rest.node.sessions) == 0


async def test_outdated_incarnation_gets_409(rest: RestHarness) -> None:
    old = (await rest.register("web", "web-1"))["incarnation"]
    await rest.delete(WEB_1, 200)
    new = (await rest.register("web", "web-1"))["incarnation"]

    refused = [
        await rest.put(WEB_1, {**INSTANCE, "incarnation": old}, 409),
        await rest.post(WEB_1 + "/health", {"health": "critical", "incarnation": old}, 409),
        await rest.delete(f"{WEB_1}?incarnation={old}", 409),
    ]

    assert {problem["code"] for problem in refused} == {"superseded"}
    await rest.put(WEB_1, {**INSTANCE, "incarnation": new}, 200)
    await rest.delete(f"{WEB_1}?incarnation={new}", 200)


@pytest.mark.parametrize(
    ("method", "path", "body", "message"),
    [
        ("GET", path_of("web") + "?health=pasing", None, "Did you mean 'passing'?"),
        ("GET", path_of("web") + "?helth=passing", None, "Did you mean 'health'?"),
        ("PUT", WEB_1, {"host": "127.1.0.1", "prot": 1}, "Did you mean 'port'?"),
        (
            "PUT",
            WEB_1,
            {"host": "127.1.0.1", "port": 1, "health": "up"},
            "draining, passing, starting",
        ),
        ("POST", "/api/v1/batch", {"items": [{"op": "renew", "x": 1}]}, "'items[0].x'. See /open"),
        ("PUT", WEB_1, {"host": "h:80", "port": 80}, "includes a port. Pass 'h'"),
        ("PUT", f"{WEB_1}/checks/c", {"kind": "htp"}, "Did you mean 'http'?"),
        (
            "POST",
            "/api/v1/batch",
            {"items": [{"op": "regster", "service": "a", "id": "b"}]},
            "'items[0].op' is invalid.",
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
async def test_misspelled_word_gets_a_suggestion(
    rest: RestHarness, method: str, path: str, body: object, message: str
) -> None:
    assert message in (await rest.request(method, path, 400, json=body)).json()["detail"]


async def test_service_list_has_instance_counts(rest: RestHarness) -> None:
    await rest.register("web", "web-1")
    await rest.register("web", "web-2", health="critical")
    last = await rest.register("team-a/orders", "o-1")

    listed = await rest.get("/api/v1/services")
    for each in listed["services"]:
        records = (await rest.get(f"{path_of(each['service'])}?health=any"))["instances"]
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
async def test_namespace_slash_may_be_percent_encoded(rest: RestHarness, path: str) -> None:
    instance = path_of(path) + "/instances/o-1"
    await rest.put(instance, INSTANCE, 201)
    await rest.post(instance + "/renew", status=200)
    await rest.post(instance + "/health", {"health": "warning"}, 200)

    for resolved in (path_of(path), path_of(path) + "?zone="):
        assert [i["id"] for i in (await rest.get(resolved))["instances"]] == ["o-1"], resolved
    await rest.get(path_of("orders"), 404)
    await rest.post(instance + "/drain", status=200)
    await rest.delete(instance, 200)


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
async def test_resolve_applies_all_filters(rest: RestHarness, query: str, ids: str) -> None:
    await rest.register("web", "a", zone="x", tags=["red"])
    await rest.register(
        "web", "b", zone="x", health="warning", version="2", meta={"team": "core", "a.b": "1"}
    )
    await rest.register("web", "c", tags=["red", "big"])
    await rest.register("web", "d", health="critical")
    await rest.register("web", "e", weight=0)

    response = await rest.get(f"{path_of('web')}?{query}")

    assert "".join(i["id"] for i in response["instances"]) == ids


async def test_cached_and_uncached_responses_are_identical(rest: RestHarness) -> None:
    await rest.register("web", "a", meta={"k": 'v"\\\u2028'})
    await rest.register("web", "b")

    cached = await rest.request("GET", path_of("web"), 200)
    uncached = await rest.request("GET", path_of("web") + "?health=resolvable", 200)

    assert cached.content == uncached.content
    assert cached.headers["etag"] == uncached.headers["etag"]
    assert cached.headers["content-type"] == uncached.headers["content-type"]


@pytest.mark.parametrize("query", ["", "?health=any"])
async def test_unchanged_service_gets_304(rest: RestHarness, query: str) -> None:
    await rest.register("web", "a")
    path = path_of("web") + query
    tag = (await rest.request("GET", path, 200)).headers["etag"]

    await rest.register("other", "a")  # This raises the revision, but not the service's.
    same = await rest.request("GET", path, 304, headers={"if-none-match": tag})
    await rest.register("web", "b")
    changed = await rest.request("GET", path, 200, headers={"if-none-match": tag})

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
async def test_if_none_match_accepts_every_etag_form(
    rest: RestHarness, query: str, form: str
) -> None:
    await rest.register("web", "a")
    path = path_of("web") + query
    weak = (await rest.request("GET", path, 200)).headers["etag"]
    header = form.format(weak=weak, digits=weak[3:-1])

    await rest.request("GET", path, 304, headers={"if-none-match": header})
    several = [("if-none-match", '"another"'), ("if-none-match", header)]
    await rest.request("GET", path, 304, headers=several)
    for other in ('"another"', 'W/"0"', "", '"*"'):
        await rest.request("GET", path, 200, headers={"if-none-match": other})


async def test_head_returns_the_headers_of_get(rest: RestHarness) -> None:
    await rest.register("web", "a")
    for path in ("/", "/healthz", "/api/v1/services", path_of("web")):
        head = await rest.request("HEAD", path, 200)
        got = await rest.request("GET", path, 200)
        assert head.content == b""
        for name in ("content-type", "content-length", "etag"):
            assert head.headers.get(name) == got.headers.get(name), (path, name)
    assert (await rest.request("HEAD", path_of("missing"))).status_code == 404


# Batches


async def test_batch_is_one_log_entry(rest: RestHarness) -> None:
    await rest.register("web", "old")
    await rest.put(path_of("web") + "/instances/leased", {"host": "127.1.0.1", "port": 1})
    before = rest.node.revision
    batch = [
        {"op": "register", "service": "web", "id": "new", **INSTANCE},
        {"op": "register", "service": "api", "id": "new", "host": "127.1.0.1", "port": 1, "ttl": 3},
        {"op": "set_health", "service": "web", "id": "old", "health": "critical", "why": "x"},
        {"op": "renew", "service": "web", "id": "leased"},
        {"op": "deregister", "service": "web", "id": "missing"},
    ]

    response = await rest.post("/api/v1/batch", {"items": batch}, 200)

    assert response["revision"] == before + 1 == rest.node.revision
    statuses = [result["status"] for result in response["results"]]
    assert statuses == [200, 200, 200, 200, 404]
    assert response["results"][0]["incarnation"] > 0
    assert "incarnation" not in response["results"][2]
    assert response["results"][4]["error"]["code"] == "unknown-instance"
    known = {
        i["id"]: i["health"] for i in (await rest.get(path_of("web") + "?health=any"))["instances"]
    }
    assert known == {"old": "critical", "leased": "passing", "new": "passing"}


async def test_batch_with_invalid_item_changes_nothing(rest: RestHarness) -> None:
    good = {"op": "register", "service": "web", "id": "a", **INSTANCE}
    bad = {"op": "register", "service": "web", "id": "b", **INSTANCE, "port": 0}

    problem = await rest.post("/api/v1/batch", {"items": [good, bad]}, 400)

    assert problem["field"] == "items[1].port"
    assert "65535" in problem["detail"]
    await rest.get(path_of("web"), 404)


async def test_empty_batch_changes_nothing(rest: RestHarness) -> None:
    await rest.register("web", "a")

    response = await rest.post("/api/v1/batch", {"items": []}, 200)

    assert response == {"revision": rest.node.revision, "results": []}


async def test_oversized_batch_gets_400(rest: RestHarness) -> None:
    item = {"op": "renew", "service": "web", "id": "a"}

    problem = await rest.post("/api/v1/batch", {"items": [item] * 1001}, 400)

    assert problem["field"] == "items"
    assert "1000" in problem["detail"]


# The node


async def test_status_describes_the_node(rest: RestHarness) -> None:
    await rest.register("web", "a")

    status = await rest.get("/api/v1/status")

    assert status["node"] == rest.node.name
    assert status["instances"] == 1
    assert status["role"] == "leader"
    assert status["members"] == list(rest.registry.status().members)


@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_unready_node_is_alive_but_fails_readyz(rest: RestHarness) -> None:
    rest.node.problems.add_readiness(lambda: [NodeProblem("NoQuorum", "critical", "no leader")])

    assert await rest.get("/healthz") == {"status": "alive"}
    problem = await rest.get("/readyz", 503)
    assert problem["code"] == "not-ready"
    assert problem["retryable"] is True
    assert "no leader" in problem["detail"]


@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_writable_node_is_ready(rest: RestHarness) -> None:
    assert await rest.get("/readyz") == {"status": "ready"}


async def test_console_page_loads_no_external_resources(rest: RestHarness) -> None:
    page = await rest.request("GET", "/", 200)

    assert page.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in page.headers["content-security-policy"]
    text = page.text.replace("http://www.w3.org/2000/svg", "")
    assert "http://" not in text
    assert "https://" not in text
    assert "innerHTML" not in text


@pytest.mark.parametrize("health", ["starting", "passing", "warning", "critical", "draining"])
async def test_every_health_can_be_reported(rest: RestHarness, health: Health) -> None:
    await rest.register("web", "web-1")

    await rest.post(WEB_1 + "/health", {"health": health}, 200)

    record = rest.registry.unfiltered.record("web", "web-1")
    assert record.health == health


async def test_responses_are_valid_json_despite_control_characters(rest: RestHarness) -> None:
    await rest.register("web", "a", meta={"k": "\x00\x1f\u2029</script>"})

    for path in (
        path_of("web"),
        path_of("web") + "?health=any",
        "/api/v1/services",
        "/openapi.json",
    ):
        response = await rest.request("GET", path, 200)
        assert response.headers["content-type"] == "application/json"
        json.loads(response.content)
