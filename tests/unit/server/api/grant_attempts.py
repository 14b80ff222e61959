"""Send requests that target ``orders`` with tokens that lack its grants, and judge the effects."""

from collections.abc import Iterator, Sequence
from typing import Any, Literal

import msgspec

from tests.support.advice import followed
from tests.support.nodes import LocalServer
from tests.support.routing import canary_rule, write_rule
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.commands import OpenLockSession, PutKey
from waypost._server.api.http_server.app import HttpApi
from waypost.model import Instance

SECRET = "hunter2"
Kind = Literal["change", "see", "list", "open"]
"""How an operation treats a token without grants for ``orders``.

``change`` is refused. ``see`` is refused unless the token may resolve ``orders``. ``list`` omits
``orders``. ``open`` returns no data about any service.
"""
ROLLOUT = "/api/v1/rollouts/orders"

GRANTS = {
    "orders": Grants(register=("orders",), keys=("orders/*",)),
    "pay": Grants(register=("pay",), resolve=("*",), keys=("pay/*",)),
    "bob": Grants(register=("pay",), keys=("pay/*",)),
}
"""``pay`` may resolve all services, and ``bob`` only the service ``pay``."""


class Attempt(msgspec.Struct, frozen=True):
    """A request, and the expected treatment of it."""

    kind: Kind
    path: str
    body: Any = None
    headers: dict[str, str] = {}


def operations_of(api: HttpApi[Any]) -> Iterator[str]:
    """Yield all operations in the router of an API."""
    for path, routes in api.router.resources.items():
        yield from (f"{method} {path}" for method in routes.methods if method != "HEAD")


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

    async def set_grants(self, name: str, grants: Grants) -> None:
        act_as(self.server, "ann")
        request = AccessRequest("allow", name, grants, replaces=True, anyway=True)
        await self.server.features.identities.handle(request)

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

    # The last response is that to "bob". If it advises a grant, that grant must be enough.
    refusal = text.replace('\\"', '"') if is_refused(status, text) else ""
    advised = followed(refusal, "bob", GRANTS["bob"])
    if "lacks permission" in refusal and not (advised or "--admin" in refusal):
        violations.append(f"the refusal names no grant: {refusal}")
    if advised is not None:
        await target.set_grants("bob", advised)

    status, text = await target.request("ann" if advised is None else "bob", method, url, attempt)
    if status >= 400 or '"status":4' in text:
        violations.append(f"the request fails with {advised or 'an admin'}: {status} {text[:200]}")
    if advised is not None:
        await target.set_grants("bob", GRANTS["bob"])
    await target.reset()
    return violations
