"""The request context that is passed to REST handlers."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Concatenate, Final

import msgspec

from waypost._base.protocol.health_checks import Check
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.validation import Parameters, sender_of
from waypost._server.api.rest.bodies import Registration
from waypost._server.api.rest.field_types import ID_SCHEMA, SERVICE_SCHEMA
from waypost._server.api.rest.metrics import HttpMetrics
from waypost._server.api.rest.streams import EventStreams
from waypost._server.features.checks.reachability import BackgroundTests
from waypost._server.features.container import Features
from waypost._server.registry.namespaces import full_name, service_in
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.reads.shared import SharedResponses
from waypost._server.registry.views.interface import ReadView
from waypost.model import ServiceName, validate_instance_id, validate_service

# The description and the JSON schema of each path parameter that `Call.of` reads.
PATH_PARAMETERS: Final = {
    "service": (
        "The service name, optionally prefixed with a namespace and a slash.",
        SERVICE_SCHEMA,
    ),
    "id": ("The instance id.", ID_SCHEMA),
    "check": ("The health check id.", ID_SCHEMA),
    "file": ("The name of a console script or style sheet.", ID_SCHEMA),
}


class RestState:
    """The state that all REST requests of one node share, regardless of their principal."""

    def __init__(self, features: Features, openapi: Callable[[], bytes]) -> None:
        self.features = features
        self.openapi = openapi  # Returns the encoded OpenAPI document. The first call is slow.
        self.metrics = HttpMetrics()
        self.streams = EventStreams(features.registry.node.observers.roles)
        self.address_tests = BackgroundTests(features.reachability)
        self.responses = SharedResponses()  # The encoded instances of large services.


class Call(msgspec.Struct):
    """A REST request with its path and query parameters."""

    state: RestState
    features: Features
    registry: NodeRegistry
    reads: ReadView
    request: Request
    query: Parameters
    name: str = ""  # The full name of the service in the path, before normalization.
    service: ServiceName = ""
    id: str = ""
    file: str = ""
    check: str = ""

    @staticmethod
    def of(
        state: RestState,
        reads: ReadView,
        request: Request,
        parameters: Mapping[str, str],
        query: Parameters,
    ) -> Call:
        """Create a call. Raise ``Invalid`` if a name or an id in the path is malformed."""
        call = Call(state, state.features, state.features.registry, reads, request, query)

        if "service" in parameters:
            call.name = full_name(parameters["service"], request.namespace)
            call.service = validate_service(call.name)
        if "id" in parameters:
            call.id = parameters["id"]
            validate_instance_id(call.id)
        if "check" in parameters:
            call.check = parameters["check"]
            validate_instance_id(call.check)
        if "file" in parameters:
            call.file = parameters["file"]

        return call

    def service_of(self, name: str) -> ServiceName:
        """Return the service that a name in the query or the body refers to."""
        return service_in(name, self.request.namespace)

    @property
    def sender(self) -> str:
        """The client's address, or "" if a proxy, a browser or a health probe sent the request."""
        return sender_of(self.request.client.address, self.request.headers)

    def checks_of(self, body: Registration) -> tuple[Check, ...] | None:
        """Return the checks to store for a registration, or None to keep the existing checks."""
        checks = body.own_checks()
        return None if checks is None else self.features.checks.checks_from(self.sender, checks)


# A REST request handler. It also receives the decoded body if its operation declares one.
Handler = Callable[Concatenate[Call, ...], Awaitable[Response]]
