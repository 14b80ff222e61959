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
from waypost._compat.consul.routes import ROUTES
from waypost._compat.eureka.app import EurekaApi
from waypost._protocol.access.identities import Grants, sha256_of
from waypost._protocol.health_checks import Check, NodeEntry
from waypost._protocol.native.admin_wire import AccessRequest
from waypost._protocol.native.commands import OpenLockSession, PutKey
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
        for page in ("overview", "graph", "keys")
    },
    **{
        f"GET /api/v1/{page}": [Attempt("change", f"/api/v1/{page}")]
        for page in ("cluster", "consensus", "identities", "audit")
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
TAKEOVER = {"Name": "orders", "ID": "o-1", "Address": "127.6.6.6", "Port": 1}
MACHINE = {"Node": "machine", "Address": "127.6.6.6"}
KEYS = [
    {"Verb": "set", "Key": "orders/a", "Value": ""},
    {"Verb": "delete-tree", "Key": ""},
    {"Verb": "get", "Key": "orders/a"},
    {"Verb": "get-tree", "Key": "orders/"},
]
PARTS = [
    *({"KV": each} for each in KEYS),
    {"Node": {"Verb": "set", "Node": MACHINE}},
    {"Service": {"Verb": "set", "Node": "machine", "Service": TAKEOVER}},
    {"Service": {"Verb": "delete", "Node": "machine", "Service": {"ID": "o-1"}}},
    {"Check": {"Verb": "delete", "Check": {"Node": "machine", "CheckID": "web"}}},
    {"Check": {"Verb": "get", "Check": {"Node": "machine", "CheckID": "web", "ServiceID": "o-1"}}},
]
CONSUL: dict[str, Sequence[Attempt]] = {
    "GET agent/services": [Attempt("list", "agent/services")],
    "GET agent/service/{rest}": [Attempt("list", "agent/service/o-1")],
    "GET agent/checks": [Attempt("list", "agent/checks")],
    "GET agent/health/service/id/{rest}": [Attempt("list", "agent/health/service/id/o-1")],
    "GET agent/health/service/name/{rest}": [Attempt("list", "agent/health/service/name/orders")],
    "PUT agent/service/register": [
        Attempt("change", "agent/service/register", TAKEOVER),
        Attempt("change", "agent/service/register?replace-existing-checks", TAKEOVER),
    ],
    "PUT agent/service/deregister/{rest}": [Attempt("change", "agent/service/deregister/o-1")],
    "PUT agent/service/maintenance/{rest}": [
        Attempt("change", "agent/service/maintenance/o-1?enable=true")
    ],
    "PUT agent/maintenance": [Attempt("change", "agent/maintenance?enable=true")],
    # These need an agent. See agent/test_machine_id.py.
    **{operation: [] for operation in ("PUT agent/leave", "PUT agent/force-leave/{rest}")},
    "PUT agent/check/register": [
        Attempt("change", "agent/check/register", {"Name": "x", "TTL": "1s", "ServiceID": "o-1"}),
        Attempt("change", "agent/check/register", {"Name": "x", "TTL": "1s"}),
        Attempt("change", "agent/check/register", {"Name": "web", "TTL": "1s"}),
    ],
    "PUT agent/check/deregister/{rest}": [Attempt("change", "agent/check/deregister/web")],
    **{
        f"PUT agent/check/{operation}/{{rest}}": [
            Attempt("change", f"agent/check/{operation}/beat")
        ]
        for operation in ("pass", "warn", "fail")
    },
    "PUT agent/check/update/{rest}": [
        Attempt("change", "agent/check/update/beat", {"Status": "critical"})
    ],
    "GET catalog/services": [
        Attempt("list", "catalog/services"),
        Attempt("list", "catalog/services?filter=ServicePort+!=+1"),
    ],
    "GET catalog/service/{rest}": [
        Attempt("see", "catalog/service/orders"),
    ],
    "GET catalog/nodes": [Attempt("list", "catalog/nodes")],
    "GET catalog/node/{rest}": [Attempt("list", "catalog/node/machine")],
    "GET catalog/node-services/{rest}": [Attempt("list", "catalog/node-services/machine")],
    "PUT catalog/register": [
        Attempt("change", "catalog/register", {**MACHINE, "Service": TAKEOVER}),
        Attempt("change", "catalog/register", MACHINE),
        Attempt("change", "catalog/register", {**MACHINE, "Check": {"Name": "x"}}),
    ],
    "PUT catalog/deregister": [
        Attempt("change", "catalog/deregister", {"Node": "machine", **more})
        for more in ({}, {"ServiceID": "o-1"}, {"CheckID": "web"})
    ],
    "GET health/service/{rest}": [
        Attempt("see", "health/service/orders"),
        Attempt("see", "health/service/orders?passing=true"),
        Attempt("see", "health/service/orders?tag=x"),
    ],
    "GET health/node/{rest}": [Attempt("list", "health/node/machine")],
    "GET health/checks/{rest}": [Attempt("see", "health/checks/orders")],
    "GET health/state/{rest}": [
        Attempt("list", "health/state/any"),
        Attempt("list", "health/state/critical"),
    ],
    "GET kv/{rest}": [
        Attempt("change", "kv/orders/a"),
        Attempt("change", "kv/orders/a?raw"),
        Attempt("list", "kv/?recurse"),
        Attempt("list", "kv/?keys"),
    ],
    "PUT kv/{rest}": [
        Attempt("change", "kv/orders/a", "x"),
        Attempt("change", "kv/orders/a?release={lock}", "x"),
        Attempt("change", "kv/pay/a?acquire={lock}", "x"),
    ],
    "DELETE kv/{rest}": [Attempt("change", "kv/orders/a"), Attempt("change", "kv/?recurse")],
    "PUT session/destroy/{rest}": [Attempt("change", "session/destroy/{lock}")],
    "PUT session/renew/{rest}": [Attempt("change", "session/renew/{lock}")],
    "GET session/info/{rest}": [Attempt("list", "session/info/{lock}")],
    "GET session/node/{rest}": [Attempt("list", "session/node/machine")],
    "GET session/list": [Attempt("list", "session/list")],
    "PUT txn": [Attempt("change", "txn", [each]) for each in PARTS],
    "PUT event/fire/{rest}": [Attempt("change", "event/fire/orders", "x")],
    "GET event/list": [Attempt("list", "event/list")],
    # These need no grant. See features/access/test_workload_logins.py.
    **{operation: [] for operation in ("POST acl/login", "POST acl/logout", "GET acl/token/self")},
    # These describe the registry itself. Any grant for keys allows opening a lock session.
    **{
        f"GET {path}": [Attempt("open", path)]
        for path in ("agent/self", "agent/members", "agent/version", "status/leader")
    },
    "GET status/peers": [Attempt("open", "status/peers")],
    "GET catalog/datacenters": [Attempt("open", "catalog/datacenters")],
    "PUT session/create": [Attempt("open", "session/create", {"Node": ""})],
}
INSTANCE = {
    "instanceId": "o-1",
    "app": "ORDERS",
    "hostName": "127.6.6.6",
    "ipAddr": "127.6.6.6",
    "port": {"$": 1, "@enabled": "true"},
    "dataCenterInfo": {"name": "MyOwn"},
    "status": "UP",
}
AS_PAY = {**INSTANCE, "app": "PAY", "vipAddress": "pay,orders"}
EUREKA: dict[str, Sequence[Attempt]] = {
    "GET apps": [Attempt("list", "apps")],
    "GET apps/delta": [Attempt("list", "apps/delta")],
    "GET apps/{app}": [Attempt("see", "apps/ORDERS")],
    "POST apps/{app}": [
        Attempt("change", "apps/ORDERS", {"instance": INSTANCE}),
        Attempt("change", "apps/PAY", {"instance": AS_PAY}),
    ],
    "GET apps/{app}/{instance}": [Attempt("see", "apps/ORDERS/o-1")],
    "PUT apps/{app}/{instance}": [Attempt("change", "apps/ORDERS/o-1")],
    "DELETE apps/{app}/{instance}": [Attempt("change", "apps/ORDERS/o-1")],
    "PUT apps/{app}/{instance}/status": [
        Attempt("change", "apps/ORDERS/o-1/status?value=OUT_OF_SERVICE")
    ],
    "DELETE apps/{app}/{instance}/status": [Attempt("change", "apps/ORDERS/o-1/status?value=UP")],
    "PUT apps/{app}/{instance}/metadata": [
        Attempt("change", "apps/ORDERS/o-1/metadata?a=b"),
    ],
    "GET instances/{instance}": [Attempt("list", "instances/o-1")],
    "GET vips/{address}": [Attempt("list", "vips/orders")],
    "GET svips/{address}": [Attempt("list", "svips/orders")],
}
PROMETHEUS: dict[str, Sequence[Attempt]] = {
    "GET /prometheus/sd": [
        Attempt("list", "/prometheus/sd"),
        Attempt("see", "/prometheus/sd?service=orders"),
    ],
}
APIS = {"http": HTTP, "consul": CONSUL, "eureka": EUREKA, "prometheus": PROMETHEUS}
PREFIXES = {"http": "", "consul": "/v1/", "eureka": "/eureka/", "prometheus": ""}


def operations(api: str, server: LocalServer) -> Iterator[str]:
    """Yield all operations that an API serves."""
    if api == "http":
        one = "/api/v1/services/{service}/instances/{id}"
        for each in OPERATIONS:
            yield f"{each.method} {each.path.replace(one, '{one}')}"
    elif api == "consul":
        for route in ROUTES:
            if route.handler.__module__ != "waypost._compat.consul.unsupported":
                yield f"{route.method} {route.path}"
    else:
        reads = server.registry.unfiltered
        router = (
            EurekaApi(server.features, reads) if api == "eureka" else PrometheusApi(reads)
        ).router
        for path, routes in router.resources.items():
            yield from (f"{method} {path}" for method in routes.methods if method != "HEAD")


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
            self.lock = (await features.keys.open(request, ""))[1].removeprefix("/")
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


@pytest.mark.parametrize("api", APIS)
async def test_token_cannot_change_or_read_another_service(server: LocalServer, api: str) -> None:
    target = Target(server)
    await enforce(server, GRANTS)
    await target.reset()
    wrong: list[str] = []
    for operation, attempts in APIS[api].items():
        for attempt in attempts:
            wrong += [
                f"{operation} {attempt.path} {attempt.body}: {each}"
                for each in await violations_of(
                    target, operation.split()[0], PREFIXES[api], attempt
                )
            ]
    assert not wrong, "\n".join(wrong)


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


async def test_registered_service_named_consul_needs_a_grant(server: LocalServer) -> None:
    target = Target(server)
    await enforce(server, GRANTS)
    await server.registry.register(Instance("consul", "hidden-1", "127.1.0.1", 80), ttl_ms=0)

    async def get(name: str, path: str) -> tuple[int, str]:
        return await target.request(name, "GET", path, Attempt("see", path))

    assert "hidden-1" in (await get("pay", "/api/v1/services/consul"))[1]
    assert (await get("bob", "/api/v1/services/consul"))[0] == 403
    # The Consul API still lists the registry's own nodes under this name.
    for path, expected in {
        "health/service/consul": server.node.name,
        "health/service/consul?passing": server.node.name,
        "catalog/service/consul": server.node.name,
        "catalog/services": "consul",
        "catalog/services?filter=ServicePort+!=+1": "consul",
        "health/checks/consul": "[]",
    }.items():
        status, text = await get("bob", f"/v1/{path}")
        assert (status, expected in text, "hidden-1" in text) == (200, True, False), path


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
