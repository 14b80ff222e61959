"""Send requests generated from ``/openapi.json``, and check the responses against it."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock, patch

import hypothesis
import msgspec
import pytest
import schemathesis

from tests.support.nodes import server_in_thread
from waypost._client.probes.dialing import NotDialled
from waypost._server.api.rest.openapi import document
from waypost._server.api.rest.routes import OPERATIONS
from waypost._server.transport.dialer import Dialer
from waypost.model._limits import RULE_ITEMS_MAX

pytestmark = pytest.mark.outside_gate("It needs Schemathesis's plugin, which slows every test run.")

CHECK = "/api/v1/services/{service}/instances/{id}/checks/{check}"


def described() -> dict[str, Any]:
    """Return the OpenAPI document without the inputs whose rules a schema cannot express.

    These are check targets and site names. They have their own tests.
    """
    schema: dict[str, Any] = msgspec.json.decode(document(OPERATIONS))
    for body in ("Registration", "RegisterItem"):
        del schema["components"]["schemas"][body]["properties"]["checks"]
    # Steps must increase, and webhooks resemble check targets.
    plan = schema["components"]["schemas"]["RolloutBody"]["properties"]
    plan["steps"]["enum"] = [[1e-9], [1, 10, 50, 100], list(range(1, RULE_ITEMS_MAX + 1))]
    del plan["steps"]["default"], plan["check_url"], plan["notify_url"]
    # Traefik's parent routers must be as many as the services.
    omitted = {"services": "site", "services/{service}": "site", "traefik": "parent"}
    for path, name in omitted.items():
        parameters = schema["paths"][f"/api/v1/{path}"]["get"]["parameters"]
        parameters[:] = [each for each in parameters if each["name"] != name]
    return schema


# Schemathesis reads each response completely, and an event stream never ends.
SCHEMA = (
    schemathesis.openapi.from_dict(described())
    .exclude(path="/api/v1/watch")
    .exclude(path=CHECK, method="PUT")
    # A schema cannot express which strings are valid times or keys.
    .exclude(path=["/api/v1/history", "/api/v1/past/{service}"])
    .exclude(path="/api/v1/keys", method="POST")
    # Schemathesis treats the 503 for an unknown instance as a failure.
    .exclude(path_regex="/ready/")
    # A schema cannot require that shares add up to 100.
    .exclude(path_regex="/splits/", method="PUT")
)
SCHEMA.config.generation.update(modes=list(schemathesis.GenerationMode))


@SCHEMA.hook
def map_body(context: schemathesis.HookContext, body: object) -> object:
    """Correct the invalid values that JSON Schema cannot exclude.

    JSON Schema accepts 1.0 as an integer, and no pattern is equivalent to ``str.isprintable``.
    """
    match body:
        case str():
            return "".join(c if c.isprintable() or c < "\xa1" else "x" for c in body)
        case float() if body.is_integer():
            return int(body)
        case dict():
            return {map_body(context, key): map_body(context, value) for key, value in body.items()}
        case list():
            return [map_body(context, value) for value in body]
        case _:
            return body


@SCHEMA.hook
def filter_query(_context: schemathesis.HookContext, query: dict[str, Any] | None) -> bool:
    """Leave out one key of all namespaces, because a schema cannot relate two parameters."""
    return not (query and query.get("key") and query.get("namespace") == "*")


@SCHEMA.hook
def filter_body(_context: schemathesis.HookContext, body: object) -> bool:
    """Leave out a report with too many calls in total, because a schema cannot limit a sum."""
    match body:
        case {"attempts": [_, _, *_] as attempts}:
            counts = [each.get("count", 1) for each in attempts if isinstance(each, dict)]
            return sum(count for count in counts if isinstance(count, int | float)) <= 10**8
        case _:
            return True


@pytest.fixture(scope="module")
def base_url() -> Iterator[str]:
    """Run the server in its own thread, because Schemathesis makes blocking requests."""
    # The node must not look up or connect to the generated hosts.
    offline = AsyncMock(side_effect=NotDialled("Connections are disabled in this test."))
    with patch.multiple(Dialer, load_names=AsyncMock(), dial=offline), server_in_thread() as thread:
        yield f"http://{thread.server.http_address}"


@SCHEMA.parametrize()
@hypothesis.settings(
    max_examples=40,
    database=None,
    suppress_health_check=list(hypothesis.HealthCheck),
)
def test_responses_match_the_openapi_document(case: schemathesis.Case, base_url: str) -> None:
    case.call_and_validate(base_url=base_url)
