"""Describe REST operations and generate the OpenAPI 3.1 document from them.

No OpenAPI library is used. msgspec already generates the JSON schemas of the bodies, and the rest
of the document is a direct mapping of the route table. Generators such as FastAPI's would require
their own router and model classes.
"""

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any, Final

import msgspec

from waypost._base.installation import __version__
from waypost._server.api.http_server.router import Route
from waypost._server.api.rest.bodies import ChangeEvent
from waypost._server.api.rest.call import PATH_PARAMETERS, Handler
from waypost._server.api.rest.errors import PROBLEM_TYPE, Problem
from waypost._server.api.rest.streams import SNAPSHOT_TYPE

_DESCRIPTIONS: Final = {
    200: "The request succeeded.",
    201: "The resource was created.",
    304: "The instances have not changed since the response with the given ETag.",
}


class Parameter(msgspec.Struct, frozen=True):
    """A query parameter."""

    name: str
    description: str
    schema: Mapping[str, Any] = msgspec.field(default_factory=lambda: {"type": "string"})
    is_repeatable: bool = False
    is_required: bool = False


class Access(Enum):
    """The permission that an operation needs in a secured registry. Admins have all permissions.

    These values only describe the rules, which the registry enforces for all APIs. The names in
    backticks are grants, and a test compares them with the responses.
    """

    PUBLIC = "None."
    TOKEN = "Any token."
    FILTERED = "Any token. The response includes only the data that its grants cover."
    RESOLVE = "`resolve`, `register` or `operate` for the service, or `viewer`."
    CALL = "`resolve`, `register` or `operate` for each service."
    INSPECT = "`operate` for the service, or `viewer`."
    REGISTER = "`register` for the service."
    CHANGE = "`register` or `operate` for the service."
    OPERATE = "`operate` for the service."
    PER_ITEM = "Any token. Each item needs the same permission as a separate request."
    KEYS = "`keys` for the key."
    VIEWER = "`viewer`. With a namespace, the response has only that namespace."
    VIEW_CLUSTER = "`viewer`, without a namespace."
    ADMIN = "`admin`."


class Operation(Route[Handler], frozen=True, kw_only=True):
    """A route with the metadata for its OpenAPI description.

    A ``{service}`` path parameter may include a ``namespace/`` prefix.
    """

    summary: str
    access: Access
    description: str = ""  # Details that the summary and the fields do not cover, in Markdown.

    # The response type for each status code. Each value is either the struct type of a JSON body or
    # a content type string. None means that the response has no body.
    responses: Mapping[int, Any]

    body: type[msgspec.Struct] | None = None

    # True if a missing body is treated as a body with default values.
    is_body_optional: bool = False

    parameters: tuple[Parameter, ...] = ()

    @property
    def name(self) -> str:
        """The ``operationId`` in the OpenAPI document."""
        return getattr(self.handler, "__name__", "")

    @property
    def is_stream(self) -> bool:
        return any(kind in ("text/event-stream", SNAPSHOT_TYPE) for kind in self.responses.values())


def document(operations: Iterable[Operation]) -> bytes:
    """Return the OpenAPI document for the operations, encoded as JSON."""
    operations = tuple(operations)
    structs = _structs_of(operations)
    references, components = msgspec.json.schema_components(
        structs, ref_template="#/components/schemas/{name}"
    )
    schema_refs = dict(zip(structs, references, strict=True))

    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        methods = paths.setdefault(operation.path, {})
        methods[operation.method.lower()] = _operation_schema(operation, schema_refs)

    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "Waypost",
                "version": __version__,
                "summary": "Service registry and discovery",
            },
            "paths": paths,
            "components": {"schemas": components},
        }
    )


def _structs_of(operations: Iterable[Operation]) -> list[type[msgspec.Struct]]:
    """Return the body types that need a schema, in order and without duplicates."""
    structs: dict[type[msgspec.Struct], None] = {Problem: None, ChangeEvent: None}
    for operation in operations:
        for kind in (operation.body, *operation.responses.values()):
            if isinstance(kind, type):
                structs[kind] = None
    return list(structs)


def _operation_schema(operation: Operation, schema_refs: dict[Any, Any]) -> dict[str, Any]:
    responses = {
        str(status): _response(status, kind, schema_refs)
        for status, kind in operation.responses.items()
    }
    responses["default"] = {
        "description": "An error, as an RFC 9457 problem document.",
        "content": {PROBLEM_TYPE: {"schema": schema_refs[Problem]}},
    }

    in_path = [_path_parameter(name) for name in _path_parameter_names(operation.path)]
    # OpenAPI cannot express ``meta.*``.
    in_query = [
        _query_parameter(parameter)
        for parameter in operation.parameters
        if parameter.name != "meta.*"
    ]

    schema: dict[str, Any] = {
        "operationId": operation.name,
        "summary": operation.summary,
        "description": f"{operation.description}\n\nPermission: {operation.access.value}".lstrip(),
        "parameters": in_path + in_query,
        "responses": responses,
    }

    if operation.body is not None:
        schema["requestBody"] = {
            "required": not operation.is_body_optional,
            "content": {"application/json": {"schema": schema_refs[operation.body]}},
        }
    return schema


def _response(status: int, kind: Any, schema_refs: dict[Any, Any]) -> dict[str, Any]:
    response: dict[str, Any] = {"description": _DESCRIPTIONS[status]}
    if isinstance(kind, str):
        schema = {"type": "object"} if kind == "application/json" else {"type": "string"}
        response["content"] = {kind: {"schema": schema}}
    elif kind is not None:
        response["content"] = {"application/json": {"schema": schema_refs[kind]}}
    return response


def _path_parameter_names(path: str) -> list[str]:
    return re.findall(r"{(\w+)}", path)


def _path_parameter(name: str) -> dict[str, Any]:
    text, schema = PATH_PARAMETERS[name]
    return {"name": name, "in": "path", "required": True, "description": text, "schema": schema}


def _query_parameter(parameter: Parameter) -> dict[str, Any]:
    schema = parameter.schema
    if parameter.is_repeatable:
        min_items = 1 if parameter.is_required else 0
        schema = {"type": "array", "items": schema, "minItems": min_items}

    return {
        "name": parameter.name,
        "in": "query",
        "required": parameter.is_required,
        "description": parameter.description,
        "schema": schema,
    }
