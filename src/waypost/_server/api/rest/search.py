"""The handler of the search route."""

from waypost._server.api.http_server.app import Response
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.handlers import json_response
from waypost._server.features.diagnostics.search import search
from waypost.model import validate_namespace


async def find(call: Call) -> Response:
    """Return one page of the services, instances and keys that contain a text."""
    results = await search(
        call.registry.node,
        call.features.diagnostics.services,
        call.query.one("text"),
        _searched_namespace(call),
        limit=call.query.number("limit", 50),
        offset=call.query.number("offset"),
    )
    return json_response(results)


def _searched_namespace(call: Call) -> str:
    """Return the namespace of the query: "" for all, or "/" for the names without one."""
    namespace = call.query.one("namespace")
    if namespace in ("", "*"):
        return ""
    return namespace if namespace == "/" else validate_namespace(namespace)
