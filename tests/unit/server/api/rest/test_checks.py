"""Tests for the health check endpoints of the HTTP API."""

from typing import Any

import pytest

from tests.unit.server.api.rest.harness import RestHarness, path_of
from waypost._server.features.checks.runner import CheckRunner

WEB_1 = path_of("web") + "/instances/web-1"
HTTP = {
    "kind": "http",
    "target": "http://127.1.0.1:8080/health",
    "interval": 5,
    "timeout": 1.5,
    "headers": {"x-token": "t"},
    "deregister_after": 60,
    "name": "the page",
}


@pytest.fixture(autouse=True)
def _no_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the results of probes from overwriting the status and output that the tests expect."""
    monkeypatch.setattr(CheckRunner, "start", lambda _: None)


@pytest.mark.slow
async def test_check_is_put_read_listed_reported_and_deleted(rest: RestHarness) -> None:
    await rest.register("web", "web-1", node="m-1")

    put = await rest.put(f"{WEB_1}/checks/page", HTTP, 200)
    shown = await rest.get(f"{WEB_1}/checks/page")

    assert shown.pop("since_ms") > 0
    assert shown == {
        **HTTP,
        "id": "page",
        "ttl": 0,
        "args": [],
        "runs_on": "",
        "method": "GET",
        "body": "",
        "tls": False,
        "tls_skip_verify": False,
        "follow_redirects": True,
        "up_after": 2,
        "down_after": 2,
        "notes": "",
        "status": "critical",
        "output": "",
        "revision": put["revision"],
    }
    (instance,) = (await rest.get(path_of("web") + "?health=any"))["instances"]
    assert (instance["health"], instance["why"], instance["node"]) == (
        "starting",
        "check 'page' has not run yet",
        "m-1",
    )
    await rest.post(f"{WEB_1}/checks/page/report", {"status": "passing", "output": "fine"}, 200)
    listed = await rest.get(f"{WEB_1}/checks")
    assert [(each["status"], each["output"]) for each in listed["checks"]] == [("passing", "fine")]
    await rest.put(f"{WEB_1}/checks/page", {**HTTP, "status": "critical"}, 200)
    assert (await rest.get(f"{WEB_1}/checks/page"))["status"] == "passing", "the status is retained"
    await rest.delete(f"{WEB_1}/checks/page", 200)
    assert (await rest.get(f"{WEB_1}/checks"))["checks"] == []


async def test_check_of_namespaced_service_is_addressable(rest: RestHarness) -> None:
    await rest.register("team-a/web", "web-1")
    path = path_of("team-a/web") + "/instances/web-1/checks/c"

    await rest.put(path, {"kind": "manual", "status": "warning"}, 200)

    assert (await rest.get(path))["status"] == "warning"


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"kind": "http", "target": "file:///etc/passwd"}, "check.target"),
        ({"kind": "http", "target": "http://a/", "interval": 0.1}, "check.interval"),
        ({"kind": "http", "target": "http://a/", "interval": 1e300}, "check.interval"),
        ({"kind": "ttl"}, "check.ttl"),
        ({"kind": "script", "target": "rm -rf /"}, "kind"),
        ({"kind": "manual", "args": ["rm"]}, "args"),
    ],
)
async def test_invalid_check_is_rejected_with_the_field_name(
    rest: RestHarness, body: Any, field: str
) -> None:
    await rest.register("web", "web-1")
    problem = await rest.put(f"{WEB_1}/checks/c", body, 400)
    assert problem["field"] == field


async def test_unknown_instance_or_check_gets_404(rest: RestHarness) -> None:
    await rest.put(f"{WEB_1}/checks/c", HTTP, 404)
    await rest.register("web", "web-1")
    for method, path in (("GET", "checks/c"), ("DELETE", "checks/c")):
        problem = (await rest.request(method, f"{WEB_1}/{path}", 404)).json()
        assert problem["code"] == "unknown-check"
    problem = await rest.post(f"{WEB_1}/checks/c/report", {"status": "passing"}, 404)
    assert problem["code"] == "unknown-check"


async def test_registration_replaces_checks_only_if_it_lists_them(
    rest: RestHarness,
) -> None:
    own = {**HTTP, "id": "page"}
    body = {"host": "127.1.0.1", "port": 8080}
    await rest.put(WEB_1, {**body, "checks": [own, {"id": "push", "kind": "manual"}]}, 201)

    listed = (await rest.get(f"{WEB_1}/checks"))["checks"]
    assert [(each["id"], each["status"]) for each in listed] == [
        ("page", "critical"),
        ("push", "critical"),
    ]
    await rest.put(WEB_1, {**body, "weight": 2}, 200)
    assert len((await rest.get(f"{WEB_1}/checks"))["checks"]) == 2, "the checks are retained"
    await rest.put(WEB_1, {**body, "checks": [own]}, 200)
    assert [each["id"] for each in (await rest.get(f"{WEB_1}/checks"))["checks"]] == ["page"]

    item = {"op": "register", "service": "web", "id": "web-1", **body, "checks": []}
    await rest.post("/api/v1/batch", {"items": [item]}, 200)
    assert (await rest.get(f"{WEB_1}/checks"))["checks"] == []
    (instance,) = (await rest.get(path_of("web")))["instances"]
    assert instance["health"] == "passing"


@pytest.mark.parametrize(
    ("checks", "field"),
    [
        ([{"id": "a", "kind": "http", "target": "nowhere"}], "check.target"),
        ([{"id": "a", "kind": "manual"}, {"id": "a", "kind": "manual"}], "check.id"),
        ([{"id": "", "kind": "manual"}], "id"),
        ([{"id": str(n), "kind": "manual"} for n in range(65)], "checks"),
    ],
)
async def test_registration_with_invalid_checks_registers_nothing(
    rest: RestHarness, checks: list[Any], field: str
) -> None:
    body = {"host": "127.1.0.1", "port": 8080, "checks": checks}
    assert (await rest.put(WEB_1, body, 400))["field"] == field
    item = {"op": "register", "service": "web", "id": "web-1", **body}
    await rest.post("/api/v1/batch", {"items": [item]}, 400)
    await rest.get(f"{WEB_1}/checks", 404)
