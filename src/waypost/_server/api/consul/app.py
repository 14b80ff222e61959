"""The door: from a request of Consul's clients to its handler, and back.

It answers all that comes under ``/v1/``; errors are plain text, as Consul's are.
"""

import copy
from collections.abc import Iterable
from typing import Final

from starlette.requests import Request
from starlette.types import Scope

from waypost._server.api.consul.blocking_queries import (
    service_index,
)
from waypost._server.api.consul.call import JSON, Call, Handler, read_headers
from waypost._server.api.consul.errors import ConsulError, MethodNotAllowed, error_response
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.api.consul.routes import ROUTES, redirected
from waypost._server.api.consul.state import ConsulState
from waypost._server.api.consul.unsupported import why_absent
from waypost._server.api.http_server.app import AsgiResponse, BufferedResponse, HttpApi
from waypost._server.api.http_server.router import Route, Router
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.views.interface import ReadView

DATACENTER: Final = "dc1"
PREFIX: Final = "/v1/"
_OF_SERVICES: Final = PREFIX + "health/service/"
_PLAIN: Final = {
    b"": False,
    b"passing": True,
    b"passing=": True,
    b"passing=1": True,
    b"passing=true": True,
}


class ConsulApi(HttpApi[Route[Handler]]):
    """The application of one node."""

    name = "consul"

    def __init__(self, registry: NodeRegistry, address: str, datacenter: str = DATACENTER) -> None:
        """``address``: of the node's native port."""
        super().__init__(Router(ROUTES, {"rest": ".*"}), registry.unfiltered)
        self._registry = registry
        self.state = ConsulState(self.reads, address, datacenter)

    def filtered_for(self, reads: ReadView) -> "ConsulApi":
        """Return a copy that reads through a filtered view."""
        seen = copy.copy(self)
        seen.reads = reads
        seen.state = self.state.filtered_for(reads)
        return seen

    def at_once(self, scope: Scope) -> BufferedResponse | None:
        """Answer what is asked most: a known service, without further conditions."""
        path: str = scope["path"]
        if (
            scope["method"] != "GET"
            or not path.startswith(_OF_SERVICES)
            or (is_passing := _PLAIN.get(scope["query_string"])) is None
        ):
            return None
        reads, name = self.reads, path[len(_OF_SERVICES) :]
        if self.state.sites and (name in self.state.timed_indexes or not reads.is_local(name)):
            return None
        if reads.catalog.service(name) is None:
            return None
        body = self.state.entries(name, is_passing=is_passing)
        headers = read_headers(reads, service_index(reads.catalog, name))
        return BufferedResponse(200, [*headers, (b"content-type", JSON)], body)

    def close(self) -> None:
        """Answer every blocking query now."""
        for state in (self.state, *self.state.sites.values()):
            state.waits.close()

    def path_of(self, scope: Scope) -> str:
        """The path without ``/v1/``."""
        path: str = scope["path"]
        return path.removeprefix(PREFIX)

    async def perform(self, request: Request) -> AsgiResponse:
        """Send a client to the clean form of its path, or answer it."""
        return redirected(request.scope) or await super().perform(request)

    async def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> AsgiResponse:
        """Call the handler of an operation."""
        scope = request.scope
        headers = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]
        }
        query = ConsulQuery(scope["query_string"], headers)
        query.check_enterprise()
        client = scope.get("client")
        client_address = client[0] if client else ""
        rest = parameters.get("rest", "")
        state = self._state_for(route, query.datacenter.lower()) if self.state.sites else self.state
        return await route.handler(
            Call(self._registry, state, rest, query, client_address, request)
        )

    def _state_for(self, route: Route[Handler], datacenter: str) -> ConsulState:
        """Only services are read from another site.  Consul's agent ignores the datacenter."""
        is_ours = route.path.startswith(("agent/", "status/", "catalog/datacenters"))
        if is_ours or datacenter not in self.state.sites:
            return self.state
        if route.method != "GET" or not route.path.startswith(("catalog/", "health/")):
            raise ConsulError(
                500,
                f"No path to datacenter: this node has only a read-only copy of the services of "
                f"{datacenter}: send this request to a node there",
            )
        self.state.sites[datacenter].reads.require_fresh()
        return self.state.sites[datacenter]

    def other_method(self, method: str, allowed: Iterable[str]) -> AsgiResponse:
        """Answer OPTIONS with the methods of a path, and refuse any other method."""
        allow = ",".join(("OPTIONS", *allowed))
        if method == "OPTIONS":
            return BufferedResponse.of(headers=[(b"allow", allow.encode())])
        raise MethodNotAllowed(method, allow)

    def unknown_route(self, path: str) -> ConsulError:
        """Say why it is not served."""
        return why_absent(path)

    def error_response(self, error: Exception) -> AsgiResponse:
        """Tell an error in Consul's words."""
        return error_response(error)
