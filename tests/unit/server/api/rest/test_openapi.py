"""Check that ``/openapi.json`` matches the behavior of the server."""

import inspect
import re
from typing import Any, get_type_hints

import jsonschema_rs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.api.rest.harness import INSTANCE, RestHarness, path_of
from waypost._server.api.rest.app import RestApi
from waypost._server.api.rest.field_types import ID_SCHEMA, SERVICE_SCHEMA
from waypost._server.api.rest.routes import OPERATIONS
from waypost.errors import Invalid
from waypost.model import validate_instance_id, validate_service

pytestmark = pytest.mark.slow


async def test_document_lists_exactly_the_served_paths(rest: RestHarness) -> None:
    document = await rest.get("/openapi.json")

    api = RestApi(rest.features, rest.registry.unfiltered)
    assert document["paths"].keys() == api.router.resources.keys()


@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_document_lists_exactly_the_served_methods(rest: RestHarness) -> None:
    document = await rest.get("/openapi.json")

    for path, described in document["paths"].items():
        filled = re.sub(r"{\w+}", "a", path)
        allowed = set((await rest.request("BREW", filled, 405)).headers["allow"].split(", "))
        assert {method.upper() for method in described} == allowed - {"HEAD"}


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.name)
def test_handler_signature_matches_its_operation(operation: Any) -> None:
    hints = get_type_hints(operation.handler)

    assert hints.get("body") is operation.body
    parameters = list(inspect.signature(operation.handler).parameters)
    assert parameters == (["call", "body"] if operation.body else ["call"])


def validator(document: Any, name: str) -> Any:
    return jsonschema_rs.validator_for(
        {"$ref": f"#/components/schemas/{name}", "components": document["components"]},
        validate_formats=True,
    )


async def test_responses_match_their_schemas(rest: RestHarness) -> None:
    document = await rest.get("/openapi.json")
    batch = {"items": [{"op": "register", "service": "a", "id": "b", **INSTANCE}]}
    responses = {
        "Registered": await rest.register("web", "a", port=1),
        "Done": await rest.post(path_of("web") + "/instances/a/renew"),
        "DrainReport": await rest.post(path_of("web") + "/instances/a/drain"),
        "BatchReport": await rest.post("/api/v1/batch", batch),
        "ServicesResponse": await rest.get("/api/v1/services"),
        "ServiceResponse": await rest.get(path_of("web") + "?health=any"),
        "NodeStatus": await rest.get("/api/v1/status"),
        "Problem": await rest.get("/nope", 404),
    }

    for name, response in responses.items():
        validator(document, name).validate(response)
        assert response.keys() <= document["components"]["schemas"][name]["properties"].keys()


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("port", 0),
        ("port", 65_536),
        ("host", "a b"),
        ("host", ""),
        ("weight", -1),
        ("weight", 65_536),
        ("zone", "x" * 254),
        ("meta", {"": "x"}),
        ("meta", {"k": "x" * 513}),
        ("ports", {"a": 0}),
        ("ports", {"": 1}),
        ("ttl", 0.4),
        ("ttl", -1),
        ("ttl", 86_401),
        ("health", "fine"),
        ("why", "x" * 513),
        ("incarnation", -1),
        ("incarnation", 1 << 55),
        ("unknown", 1),
    ],
)
async def test_body_that_violates_the_schema_is_rejected(
    rest: RestHarness, field: str, value: object
) -> None:
    document = await rest.get("/openapi.json")
    body = {**INSTANCE, field: value}

    assert not validator(document, "Registration").is_valid(body)
    await rest.put(path_of("web") + "/instances/a", body, 400)


@given(st.from_regex(SERVICE_SCHEMA["pattern"].replace("$", r"\Z")))
def test_service_name_matching_the_schema_is_valid(name: str) -> None:
    validate_service(name)


@given(st.from_regex(ID_SCHEMA["pattern"].replace("$", r"\Z")))
def test_instance_id_matching_the_schema_is_valid(name: str) -> None:
    validate_instance_id(name)


@given(st.text(alphabet="abz019AZ._:@-/ \n", max_size=70))
def test_name_schemas_agree_with_validation(name: str) -> None:
    for check, schema in ((validate_service, SERVICE_SCHEMA), (validate_instance_id, ID_SCHEMA)):
        try:
            check(name)
            is_valid = True
        except Invalid:
            is_valid = False
        assert jsonschema_rs.is_valid(schema, name) == is_valid
