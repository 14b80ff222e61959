"""The token of ``pay`` cannot read or change ``orders`` through any operation served over HTTP.

This module has a request that targets ``orders`` for every operation. The first test fails if a new
operation lacks one. Each request is also sent as an admin, to show that it would have had an
effect.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import msgspec
import pytest

from tests.support.nodes import LocalServer
from tests.support.routing import canary_rule, write_rule
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.commands import OpenLockSession, PutKey
from waypost._server.api.http_server.app import HttpApi
from waypost._server.api.prometheus.app import PrometheusApi
from waypost._server.api.rest.openapi import Access
from waypost._server.api.rest.routes import OPERATIONS
from waypost.model import Instance

pytestmark = pytest.mark.slow

SECRET = "hunter2"
Kind = Literal["change", "see", "list", "open"]
"""How an operation treats a token without grants for ``orders``.

``change`` is refused. ``see`` is refused unless the token may resolve ``orders``. ``list`` omits
``orders``. ``open`` returns no data about any service.
"""


class Attempt(msgspec.Struct, frozen=True):
    """A request, and the expected treatment of it."""

    kind: Kind
    path: str
    body: Any = None
    headers: dict[str, str] = {}


INSTANCE_PATH = "/api/v1/services/orders/instances/o-1"
SPLIT = "/api/v1/splits/orders"
ROLLOUT = "/api/v1/rollouts/orders"
HTTP: dict[str, Sequence[Attempt]] = {
    "GET /api/v1/services": [Attempt("list", "/api/v1/services")],
    "GET /api/v1/services/{service}": [
        Attempt("see", "/api/v1/services/orders"),
        Attempt("see", "/api/v1/services/ORDERS"),
        Attempt("see", "/api/v1/services/orders?consistency=linearizable"),
        Attempt("see", "/api/v1/services/orders?health=any"),
    ],
    "PUT {one}": [Attempt("change", INSTANCE_PATH, {"host": "127.6.6.6", "port": 1})],
    "DELETE {one}": [Attempt("change", INSTANCE_PATH)],
    "POST {one}/renew": [Attempt("change", f"{INSTANCE_PATH}/renew")],
    "POST {one}/health": [Attempt("change", f"{INSTANCE_PATH}/health", {"health": "critical"})],
    "POST {one}/drain": [Attempt("change", f"{INSTANCE_PATH}/drain", {"deadline": 0})],
    "GET {one}/checks": [Attempt("see", f"{INSTANCE_PATH}/checks")],
    "PUT {one}/checks/{check}": [
        Attempt("change", f"{INSTANCE_PATH}/checks/x", {"kind": "manual"})
    ],
    "GET {one}/checks/{check}": [Attempt("see", f"{INSTANCE_PATH}/checks/web")],
    "DELETE {one}/checks/{check}": [Attempt("change", f"{INSTANCE_PATH}/checks/web")],
    "POST {one}/checks/{check}/report": [
        Attempt("change", f"{INSTANCE_PATH}/checks/beat/report", {"status": "critical"}),
        Attempt(
            "change", f"{INSTANCE_PATH}/checks/beat/report", {"status": "passing", "output": SECRET}
        ),
    ],
    "POST /api/v1/batch": [
        Attempt("change", "/api/v1/batch", {"items": [{"service": "orders", "id": "o-1", **each}]})
        for each in (
            {"op": "register", "host": "127.6.6.6", "port": 1},
            {"op": "renew"},
            {"op": "deregister"},
            {"op": "set_health", "health": "critical"},
        )
    ],
    "GET /api/v1/watch": [
        Attempt("see", "/api/v1/watch?service=orders"),
        Attempt("list", "/api/v1/watch?service=orders&service=other"),
        Attempt("list", "/api/v1/watch"),
    ],
    "POST {one}/weight": [Attempt("change", f"{INSTANCE_PATH}/weight", {"weight": 0})],
    "GET {one}/drain": [Attempt("see", f"{INSTANCE_PATH}/drain")],
    "PUT {one}/drain": [Attempt("change", f"{INSTANCE_PATH}/drain")],
    "DELETE {one}/drain": [Attempt("change", f"{INSTANCE_PATH}/drain")],
    "GET /api/v1/overrides": [
        Attempt("list", "/api/v1/overrides"),
        Attempt("see", "/api/v1/overrides?service=orders"),
    ],
    "PUT {one}/override": [Attempt("change", f"{INSTANCE_PATH}/override", {"weight": 0})],
    "DELETE {one}/override": [Attempt("change", f"{INSTANCE_PATH}/override")],
    "GET /api/v1/ready/{service}": [Attempt("see", "/api/v1/ready/orders?instance=o-1")],
    "GET /api/v1/traefik": [Attempt("see", "/api/v1/traefik?service=orders")],
    "POST /api/v1/reports": [
        Attempt(
            "see",
            "/api/v1/reports",
            {"attempts": [{"service": "orders", "address": "127.6.6.6:1", "status": 200}]},
        )
    ],
    "GET /api/v1/splits": [Attempt("list", "/api/v1/splits")],
    "GET /api/v1/splits/{service}": [Attempt("see", SPLIT)],
    "PUT /api/v1/splits/{service}": [Attempt("change", SPLIT, {"shares": {"6": 100}})],
    "DELETE /api/v1/splits/{service}": [Attempt("change", SPLIT)],
    "GET /api/v1/rollouts": [Attempt("list", "/api/v1/rollouts")],
    "GET /api/v1/rollouts/{service}": [Attempt("see", ROLLOUT)],
    "PUT /api/v1/rollouts/{service}": [Attempt("change", ROLLOUT, {"version": "2"})],
    "POST /api/v1/rollouts/{service}": [
        Attempt("change", ROLLOUT, {"action": action})
        for action in ("pause", "resume", "abort", "promote")
    ],
    "GET /api/v1/history": [
        Attempt("list", "/api/v1/history"),
        Attempt("see", "/api/v1/history?service=Orders"),
    ],
    "GET /api/v1/past/{service}": [Attempt("see", "/api/v1/past/orders?health=any")],
    "GET /api/v1/traffic": [Attempt("list", "/api/v1/traffic")],
    "GET /api/v1/traffic/{service}": [Attempt("see", "/api/v1/traffic/orders")],
    "GET /api/v1/releases/{service}": [Attempt("see", "/api/v1/releases/orders")],
    "GET /api/v1/calls/{service}": [Attempt("change", "/api/v1/calls/orders")],
    "POST /api/v1/keys": [
        Attempt("change", "/api/v1/keys", {"key": "orders/new", "value": "", "revision": 0})
    ],
    "GET /console/{file}": [Attempt("open", "/console/main.js")],
    **{
        f"GET /api/v1/{page}": [Attempt("list", f"/api/v1/{page}")]
        for page in ("overview", "search", "programs", "graph", "keys")
    },
    **{
        f"GET /api/v1/{page}": [Attempt("change", f"/api/v1/{page}")]
        for page in ("applications", "cluster", "consensus", "identities", "audit")
    },
    "GET /api/v1/session": [Attempt("open", "/api/v1/session")],
    "POST /api/v1/session": [],  # A login needs no grant. See rest/test_login.py.
    "DELETE /api/v1/session": [Attempt("open", "/api/v1/session")],
    "GET /api/v1/snapshot": [Attempt("change", "/api/v1/snapshot")],
    **{
        f"GET {path}": [Attempt("open", path)]
        for path in ("/api/v1/status", "/healthz", "/readyz", "/metrics", "/openapi.json", "/")
    },
}
PROMETHEUS: dict[str, Sequence[Attempt]] = {
    "GET /prometheus/sd": [
        Attempt("list", "/prometheus/sd"),
        Attempt("see", "/prometheus/sd?service=orders"),
    ],
}
APIS = {"http": HTTP, "prometheus": PROMETHEUS}


def operations_of(api: HttpApi[Any]) -> Iterator[str]:
    """Yield all operations in the router of an API."""
    for path, routes in api.router.resources.items():
        yield from (f"{method} {path}" for method in routes.methods if method != "HEAD")


def operations(api: str, server: LocalServer) -> Iterator[str]:
    """Yield all operations that an API serves."""
    if api == "http":
        one = "/api/v1/services/{service}/instances/{id}"
        for each in OPERATIONS:
            yield f"{each.method} {each.path.replace(one, '{one}')}"
    else:
        yield from operations_of(PrometheusApi(server.registry.unfiltered))


@pytest.mark.parametrize("api", APIS)
async def test_every_operation_has_an_attempt(server: LocalServer, api: str) -> None:
    assert sorted(operations(api, server)) == sorted(APIS[api])


GRANTS = {
    "orders": Grants(register=("orders",), keys=("orders/*",)),
    "pay": Grants(register=("pay",), resolve=("*",), keys=("pay/*",)),
    "bob": Grants(register=("pay",), keys=("pay/*",)),
}
"""``pay`` may resolve all services, and ``bob`` only the service ``pay``."""


class Target:
    """A registry in which ``orders`` has an instance, checks, a rule, a key and a lock session."""

    def __init__(self, server: LocalServer) -> None:
        self.server = server
        self.lock = ""

    async def reset(self) -> None:
        """Restore the data of ``orders``, and remove all other services."""
        registry, features = self.server.registry, self.server.features
        act_as(self.server, "ann")
        for other in {*registry.unfiltered.catalog.service_names()} - {"orders"}:
            for instance_id in list(registry.unfiltered.catalog.service(other) or ()):
                await registry.deregister(other, instance_id)
        await features.checks.put_node(NodeEntry("machine", "127.1.0.1"))
        await write_rule(self.server, "orders", canary_rule("2", state="aborted"))
        await features.routing.set_split("orders", {"": 100})
        act_as(self.server, "orders")
        url = f"http://{self.server.http_address}/healthz?{SECRET}"
        checks = (
            Check("beat", kind="ttl", ttl_ms=3_600_000),
            Check("web", "", "http", url, headers={"a": SECRET}, registered_from="127.0.0.1"),
        )
        instance = Instance("orders", "o-1", "127.1.0.1", 80, node="machine")
        await registry.register(instance, ttl_ms=3_600_000, checks=checks)
        for each in checks:
            await features.checks.report("orders", "o-1", each.id, "passing", SECRET)
        if registry.unfiltered.catalog.lock_sessions.find(f"/{self.lock}") is None:
            request = OpenLockSession("", "orders", "machine", 3_600_000, "release", 0)
            self.lock = (await features.lock_sessions.open(request, ""))[1].removeprefix("/")
        await features.keys.put(PutKey("/orders/a", SECRET.encode(), acquire=f"/{self.lock}"))

    def state(self) -> list[object]:
        """Return the data that an unauthorized request must not change."""
        catalog = self.server.registry.unfiltered.catalog
        return [
            dict(catalog.service("orders") or {}),
            # The output is omitted, because probes change it.
            [(each.check, each.status) for each in catalog.checks.own(("orders", "o-1"))],
            catalog.nodes.entries.copy(),
            catalog.checks.nodes.copy(),
            list(catalog.keys.under("")),
            catalog.lock_sessions.find(f"/{self.lock}"),
            catalog.events.count,
        ]

    async def request(self, name: str, method: str, url: str, attempt: Attempt) -> tuple[int, str]:
        """Send a request as an identity. For an event stream, return only the first event."""
        headers = {"x-waypost-node": "machine", "accept": "application/json"}
        headers["authorization"] = f"Bearer {token_for(name)}"
        url = url.replace("{lock}", self.lock)
        body = attempt.body
        options = {"content": body} if isinstance(body, str) else {"json": body} if body else {}
        async with self.server.client.stream(method, url, headers=headers, **options) as response:
            if "event-stream" not in response.headers.get("content-type", ""):
                return response.status_code, (await response.aread()).decode("utf-8", "replace")
            text = ""
            async for chunk in response.aiter_text():
                text += chunk
                if "data:" in text:
                    break
            return response.status_code, text


def is_refused(status: int, text: str) -> bool:
    """Return True if every part of a request was refused."""
    is_unknown_check = status == 404 and "that the token may change the check" in text
    return (
        status == 403
        or is_unknown_check
        or (status == 200 and '"status":403' in text and '"status":200' not in text)
    )


async def assert_no_violations(
    server: LocalServer, table: dict[str, Sequence[Attempt]], prefix: str
) -> None:
    """Send all attempts of an API whose paths start with ``prefix``."""
    target = Target(server)
    await enforce(server, GRANTS)
    await target.reset()
    wrong: list[str] = []
    for operation, attempts in table.items():
        for attempt in attempts:
            wrong += [
                f"{operation} {attempt.path} {attempt.body}: {each}"
                for each in await violations_of(target, operation.split()[0], prefix, attempt)
            ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("api", APIS)
async def test_token_cannot_change_or_read_another_service(server: LocalServer, api: str) -> None:
    await assert_no_violations(server, APIS[api], "")


async def test_documented_permissions_match_the_responses(server: LocalServer) -> None:
    target = Target(server)
    await enforce(server, GRANTS)
    names = ("orders", "orders/*")
    singles = {
        **{grant: Grants(**{grant: names}) for grant in ("resolve", "register", "operate", "keys")},
        "viewer": Grants(viewer=True),
    }
    for name, grants in singles.items():
        request = AccessRequest("allow", name, grants, sha256_of(token_for(name)))
        await server.features.identities.handle(request)
    wrong: list[str] = []
    for operation, key in zip(OPERATIONS, operations("http", server), strict=True):
        for attempt in HTTP[key][:1]:
            allowed = re.findall(r"`(\w+)`", operation.access.value) or singles
            await target.reset()
            # The refused requests come first, because the others may remove the instance.
            for name in sorted(singles, key=lambda name: name in allowed):
                status, _ = await target.request(name, operation.method, attempt.path, attempt)
                if (status != 403) != (name in allowed):
                    wrong.append(f"{key} with {name}: {status}")
            anonymous = await server.client.request(operation.method, attempt.path)
            if (anonymous.status_code != 401) != (operation.access is Access.PUBLIC):
                wrong.append(f"{key} without a token: {anonymous.status_code}")

    assert not wrong, "\n".join(wrong)


async def violations_of(target: Target, method: str, prefix: str, attempt: Attempt) -> list[str]:
    """Send a request as each identity, and return the violations."""
    violations: list[str] = []
    if (method, attempt.path) == ("POST", ROLLOUT):
        await target.request("ann", "PUT", ROLLOUT, Attempt("change", ROLLOUT, {"version": "2"}))
    url, before = prefix + attempt.path, target.state()
    for name in ("pay", "bob"):
        status, text = await target.request(name, method, url, attempt)
        shows_orders = '"o-1"' in text or ">o-1<" in text or '"orders"' in text or "ORDERS" in text
        if attempt.kind == "change" or (attempt.kind == "see" and name == "bob"):
            # A token that may not resolve a service may get 404 instead of 403.
            if not is_refused(status, text) and not (name == "bob" and attempt.kind == "change"):
                violations.append(f"{name} is not refused: {status} {text[:200]}")
        elif status >= 500 or status in (401, 403):
            violations.append(f"{name} is refused: {status} {text[:200]}")
        elif shows_orders and name == "bob":
            violations.append(f"{name} sees the service: {text[:900]}")
        if SECRET in text:
            violations.append(f"{name} sees a secret: {text[:900]}")
    if attempt.kind != "open" and target.state() != before:
        violations.append("the data has changed")
    status, text = await target.request("ann", method, url, attempt)
    if status >= 400 or '"status":4' in text:
        violations.append(f"the request also fails for an admin: {status} {text[:200]}")
    await target.reset()
    return violations
