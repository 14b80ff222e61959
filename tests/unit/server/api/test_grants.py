"""The token of ``pay`` cannot read or change ``orders`` through any operation served over HTTP.

This module has a request that targets ``orders`` for every operation. The first test fails if a new
operation lacks one. Each request is also sent as an admin, to show that it would have had an
effect.
"""

import re
from collections.abc import Iterator, Sequence

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.grant_attempts import (
    GRANTS,
    ROLLOUT,
    SECRET,
    Attempt,
    Target,
    assert_no_violations,
    operations_of,
)
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._server.api.prometheus.app import PrometheusApi
from waypost._server.api.rest.openapi import Access
from waypost._server.api.rest.routes import OPERATIONS

pytestmark = pytest.mark.slow


INSTANCE_PATH = "/api/v1/services/orders/instances/o-1"
SPLIT = "/api/v1/splits/orders"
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
