"""Pass REST requests to their handlers, and serve the most common one without a task.

That request resolves a service without filters. Its response is built from encoded bytes that are
cached until the service changes.
"""

import copy
import time
from collections.abc import Awaitable
from functools import cache, partial
from typing import Final

import msgspec

from waypost._base.protocol.json_views import instance_view
from waypost._base.protocol.routing.queries import select
from waypost._server.api.http_server.app import AtOnce, HttpApi, Response
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, Headers
from waypost._server.api.http_server.router import PathRoutes, Router, with_heads
from waypost._server.api.http_server.validation import Parameters, read_body
from waypost._server.api.rest import console_handlers as console
from waypost._server.api.rest import login
from waypost._server.api.rest.call import Call, RestState
from waypost._server.api.rest.decoding import decode
from waypost._server.api.rest.errors import error_response
from waypost._server.api.rest.handlers import etag, has_current, service_response
from waypost._server.api.rest.openapi import Operation, document
from waypost._server.api.rest.routes import CONSOLE_HANDLERS, OPERATIONS, SERVICES_PATH
from waypost._server.features.container import Features
from waypost._server.registry.namespaces import full_name
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import is_large
from waypost.errors import Denied, Invalid, TokenExpired, Unauthenticated, WaypostError
from waypost.model import PLAIN_QUERY, Revision

_SERVICES_PREFIX: Final = SERVICES_PATH + "/"
_RESOLVE: Final = _SERVICES_PREFIX + "{service}"

# The route pattern for a service name, which may have a `namespace/` prefix.
_SERVICE: Final = "[^/]++(?:/[^/]++)?"

_NO_QUERY: Final = Parameters(b"", ())
_NO_BODY: Final = (b"", b"{}", b"null")  # The bodies that HTTP libraries send in place of none.

# Returns the OpenAPI document. It is built on first use, to keep the start of a node fast.
_OPENAPI: Final = cache(partial(document, OPERATIONS))

_LINEARIZABLE: Final = b"consistency=linearizable"


class _EncodedService(msgspec.Struct, frozen=True, gc=False):
    """The parts of a resolve response that can be cached until the service changes."""

    revision: Revision
    name: str
    instances: bytes  # The JSON array of the instances.
    tag: str  # The ETag of the instances.
    headers: Headers


class RestApi(HttpApi[Operation]):
    def __init__(self, features: Features, reads: ReadView) -> None:
        streams = [operation for operation in OPERATIONS if operation.is_stream]
        others = [operation for operation in OPERATIONS if not operation.is_stream]
        router = Router([*with_heads(others), *streams], {"service": _SERVICE})
        super().__init__(router, reads)
        self.state = RestState(features, _OPENAPI)
        self._has_sites = bool(self.reads.site_names)
        # The responses for small services, which `at_once` builds without a task.
        self._encoded: dict[str, _EncodedService] = {}
        reads.on_removal(table=self._encoded, forget=self._encoded.pop)

    def filtered_for(self, reads: ReadView) -> RestApi:
        """Return a copy of the API that only exposes the data visible through ``reads``.

        The copy can share the response cache. An entry covers a single service and has no data of
        health checks, so it is the same for all clients that may access the service.
        """
        filtered = copy.copy(self)
        filtered.reads = reads
        return filtered

    def at_once(self, request: Request) -> AtOnce:
        """Handle an unfiltered service lookup without creating a task.

        Return None for any other request, which then goes to its ordinary handler.

        A linearizable read must include every earlier write, so it takes two calls. The first
        returns a future that completes when this node is up to date. The server then calls this
        method again, with that future in ``request.awaited``.
        """
        path = request.path
        query = request.query_string
        name = path.removeprefix(_SERVICES_PREFIX)
        is_lookup = name != path
        has_other_query = query and query != _LINEARIZABLE
        if not is_lookup or has_other_query:
            return None

        started = time.perf_counter()
        if request.namespace:
            name = full_name(name, request.namespace)
        if self._has_sites and not self.reads.is_local(name):
            return None

        service = self._encoded_service(name)
        if service is None:
            return None

        if query:  # The only query that gets here asks for a linearizable read.
            if request.awaited is None:
                return self.reads.barrier()  # This is the first of the two calls.
            if request.awaited.exception() is not None:
                return None  # The ordinary handler reports the error.
            started = request.awaited_since

        response = self._resolve_response(service, request)
        self.state.metrics.observe(
            _RESOLVE, "GET", response.status_code, time.perf_counter() - started
        )
        return response

    def observe(
        self, resource: PathRoutes[Operation] | None, method: str, status: int, started_s: float
    ) -> None:
        route = "(unknown)" if resource is None else resource.path
        if resource is None or method not in resource.methods:
            method = "(other)"
        self.state.metrics.observe(route, method, status, time.perf_counter() - started_s)

    def _resolve_response(self, service: _EncodedService, request: Request) -> BufferedResponse:
        if has_current(request.headers, service.tag):
            return BufferedResponse(304, service.headers, b"")
        reads = self.reads
        body = service_response(
            service.name, reads.revision, reads.age_ms, reads.source, service.instances
        )
        return BufferedResponse(200, service.headers, body)

    def _encoded_service(self, service: str) -> _EncodedService | None:
        """Return the usable instances of a service as JSON, or None if it is unknown or large."""
        catalog = self.reads.catalog
        revision = catalog.service_revision(service)
        if revision is None:
            return None

        cached = self._encoded.get(service)
        if cached is None or cached.revision != revision:
            if is_large(catalog.rows(service)):
                return None
            records = select(catalog.records(service), PLAIN_QUERY, catalog.routing(service))
            instances = msgspec.json.encode([instance_view(record) for record in records])
            tag = etag([instances])
            headers = [(b"content-type", b"application/json"), (b"etag", tag.encode())]
            name = self.reads.summary(service).shown_service
            cached = _EncodedService(revision, name, instances, tag, headers)
            self._encoded[service] = cached
        return cached

    def _route_of(self, request: Request) -> tuple[Operation | None, dict[str, str]]:
        """Return the request's operation, or None if there is none, and its path parameters."""
        matched = self.router.find(request.path)
        if matched is None:
            return None, {}
        resource, parameters = matched
        return resource.methods.get(request.method), parameters

    async def token_hashes_of(self, request: Request) -> list[bytes]:
        """Return the token hash from the console's login form or session cookie, if there is one.

        Only the routes that the console uses accept these credentials.
        """
        route, _ = self._route_of(request)
        if route is None or route.handler not in CONSOLE_HANDLERS:
            return []
        return await login.token_hashes_of(
            self.state.features.logins, request, is_login=route.handler is login.log_in
        )

    async def public_response(
        self, request: Request, error: WaypostError
    ) -> BufferedResponse | None:
        """Serve the console's files and the state of its login to an unauthenticated client."""
        route, parameters = self._route_of(request)
        if route is None or not isinstance(error, Unauthenticated | Denied):
            return None

        if route.handler in (console.page, console.console_file):
            try:
                return await console.file_response(request, parameters.get("file", ""))
            except UnknownRoute:
                return None

        if route.handler is login.log_in:
            return error_response(login.failed(request, error))
        if route.handler is login.get_session:
            why_ended = error.message if isinstance(error, TokenExpired) else ""
            return login.session_response(self.state.features, request, None, why_ended)
        return None

    def call(
        self, route: Operation, request: Request, parameters: dict[str, str]
    ) -> Awaitable[Response]:
        """Validate the request's parameters and body, then call the operation's handler."""
        query = _NO_QUERY
        if request.query_string:
            known = [parameter.name for parameter in route.parameters]
            query = Parameters(request.query_string, known)

        call = Call.of(self.state, self.reads, request, parameters, query)
        if request.body is None:
            return _call_after_body(route, call)
        return _call_handler(route, call, request.body)

    def unknown_route(self, path: str) -> WaypostError:
        return UnknownRoute(
            f"The path {path[:200]!r} does not exist. See /openapi.json for the available paths."
        )

    def error_response(self, error: Exception) -> BufferedResponse:
        return error_response(error)

    def close(self) -> None:
        """End all open event streams and address tests."""
        self.state.streams.closing.set()
        self.state.address_tests.close()


async def _call_after_body(route: Operation, call: Call) -> Response:
    return await _call_handler(route, call, await read_body(call.request))


def _call_handler(route: Operation, call: Call, body: bytes) -> Awaitable[Response]:
    """Call an operation's handler, with the decoded body if the operation takes one."""
    if route.body is None:
        if body.strip() not in _NO_BODY:
            raise Invalid(
                "This operation takes no request body, and would ignore it. Remove the body, "
                "and see /openapi.json for the query parameters.",
                field="body",
            )
        return route.handler(call)

    if body:
        return route.handler(call, decode(body, route.body))
    if route.is_body_optional:
        return route.handler(call, route.body())
    raise Invalid("The request body is required. Send a JSON object.", field="body")
