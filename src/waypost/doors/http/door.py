"""The door: JSON over HTTP, for programs in any language.

What is asked most, a service without further conditions, is answered from bytes that are kept until
it changes, and at once: no task is made for it.  Every answer that is not a success is a problem
document.
"""

import copy
import time
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from waypost.catalog.queries import select
from waypost.doors.http.bodies import decode
from waypost.doors.http.call import Call
from waypost.doors.http.errors import error_answer
from waypost.doors.http.handlers import etag, has_current, service_answer
from waypost.doors.http.metrics import HttpMetrics
from waypost.doors.http.openapi import Operation, document
from waypost.doors.http.routes import OPERATIONS, SERVICES_PATH
from waypost.doors.http.streams import EventStreams
from waypost.doors.web.cache import Cache
from waypost.doors.web.door import Answer, HttpDoor, WholeAnswer
from waypost.doors.web.errors import UnknownRoute
from waypost.doors.web.requests import Parameters, read_body
from waypost.doors.web.router import Router, with_heads
from waypost.errors import Invalid, WaypostError
from waypost.model import PLAIN_QUERY
from waypost.registry.verbs import NodeRegistry
from waypost.views import instance_view
from waypost.wire import Resolve

_OF_SERVICES: Final = SERVICES_PATH + "/"
_RESOLVE: Final = _OF_SERVICES + "{service}"
_SERVICE: Final = "[^/]++(?:/[^/]++)?"
"""A name, or a namespace, a slash and a name."""
_SPARE: Final = 64
"""So many services may have gone before all that is kept is made anew."""
_LINEARIZABLE: Final = b"consistency=linearizable"
_linearizable: Final = Resolve("", PLAIN_QUERY, "linearizable")


class JsonDoor(HttpDoor[Operation]):
    """The JSON API of one node."""

    def __init__(self, registry: NodeRegistry) -> None:
        streams = [operation for operation in OPERATIONS if operation.is_stream]
        others = [operation for operation in OPERATIONS if not operation.is_stream]
        router = Router([*with_heads(others), *streams], {"service": _SERVICE})
        super().__init__(router, registry)
        self.metrics = HttpMetrics()
        self.streams = EventStreams()
        self._encoded = Cache[bytes](lambda: len(registry.catalog.services) + _SPARE)
        self.openapi = document(OPERATIONS)
        """The document of this very door."""

    def seen_by(self, registry: NodeRegistry) -> "JsonDoor":
        """Share all that is kept: it is kept by service, and tells nothing of checks."""
        seen = copy.copy(self)
        seen.registry = registry
        return seen

    def at_once(self, scope: Scope) -> WholeAnswer | None:
        """Answer a service without further conditions."""
        path: str = scope["path"]
        if not path.startswith(_OF_SERVICES) or scope["query_string"] or scope["method"] != "GET":
            return None
        started = time.perf_counter()
        answer = self._whole(path[len(_OF_SERVICES) :], scope)
        if answer is not None:
            self._observe(_RESOLVE, "GET", answer, started)
        return answer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request.

        A linearizable read of a service without further conditions has an answer in the cache, too,
        once this node has caught up.
        """
        path: str = scope["path"]
        service = path[len(_OF_SERVICES) :]
        if (
            scope["query_string"] == _LINEARIZABLE
            and scope["method"] == "GET"
            and path.startswith(_OF_SERVICES)
        ):
            started = time.perf_counter()
            answer: Answer | None = None
            try:
                if self._instances(service) is not None:
                    await self.registry.make_fresh(_linearizable)
                    answer = self._whole(service, scope)
            except WaypostError as error:
                answer = self.error_answer(error)
            if answer is not None:  # or there is no instance, or none any more
                self._observe(_RESOLVE, "GET", answer, started)
                await answer(scope, receive, send)
                return
        await super().__call__(scope, receive, send)

    async def respond(self, request: Request) -> Answer:
        """Answer a request, and count it."""
        started = time.perf_counter()
        answer = await super().respond(request)
        route, method = "(unknown)", "(other)"
        found = self.router.find(request.scope["path"])
        if found is not None:
            route = found[0].path
            method = request.method if request.method in found[0].methods else method
        self._observe(route, method, answer, started)
        return answer

    def _observe(self, route: str, method: str, answer: Answer, started: float) -> None:
        seconds = time.perf_counter() - started
        self.metrics.observe(route, method, answer.status_code, seconds)

    def _whole(self, service: str, scope: Scope) -> WholeAnswer | None:
        """All instances of a service that may be used; None if it is not known."""
        registry = self.registry
        instances = self._instances(service)
        if instances is None:
            return None
        tag = etag(instances)
        headers = [(b"content-type", b"application/json"), (b"etag", tag.encode())]
        if has_current(scope["headers"], tag):
            return WholeAnswer(304, headers, b"")
        shown = registry.shown_service(service)
        body = service_answer(shown, registry.revision, registry.age_ms, registry.source, instances)
        return WholeAnswer(200, headers, body)

    def _instances(self, service: str) -> bytes | None:
        """The instances of a service that may be used, as JSON; None if it is not known."""
        catalog = self.registry.catalog
        revision = catalog.service_revision(service)
        if revision is None:
            return None
        kept = self._encoded.get(service, revision)
        if kept is None:
            records = select((catalog.service(service) or {}).values(), PLAIN_QUERY)
            views = [instance_view(record) for record in records]
            kept = self._encoded.put(service, revision, msgspec.json.encode(views))
        return kept

    async def call(self, route: Operation, request: Request, parameters: dict[str, str]) -> Answer:
        """Call the handler of an operation with what the request says, all of it checked."""
        known = [parameter.name for parameter in route.parameters]
        query = Parameters(request.scope["query_string"], known)
        call = Call(self, request, parameters, query)
        body = None
        if route.body is not None:
            content = await read_body(request)
            if content:
                body = decode(content, route.body)
            elif route.is_body_optional:
                body = route.body()
            else:
                raise Invalid("body: is required: send a JSON object", field="body")
        return await route.handler(call, body)

    def unknown_route(self, path: str) -> WaypostError:
        """Say where all paths are listed."""
        return UnknownRoute(f"nothing is served at {path[:200]!r}: /openapi.json lists what is")

    def error_answer(self, error: Exception) -> Answer:
        """Tell an error as a problem document."""
        return error_answer(error)

    def close(self) -> None:
        """Let every event stream end."""
        self.streams.closing.set()
