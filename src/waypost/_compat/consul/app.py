"""Dispatch Consul API requests to their handlers.

This API serves every path under ``/v1/``. Errors are sent as plain text, as in Consul.
"""

import copy
import re
from collections.abc import Awaitable, Iterable
from typing import Final
from urllib.parse import unquote

from waypost._compat.consul.acl import login_response
from waypost._compat.consul.call import JSON, Call, Handler, encode_json, read_headers
from waypost._compat.consul.errors import (
    DENY_HEADER,
    ConsulError,
    MethodNotAllowed,
    Moved,
    error_response,
)
from waypost._compat.consul.health import cached_entries
from waypost._compat.consul.names import service_of
from waypost._compat.consul.nomad_history import NomadHistory
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.routes import ROUTES, canonical_path
from waypost._compat.consul.state import ConsulState
from waypost._compat.consul.topics import service_index
from waypost._compat.consul.unsupported import why_absent
from waypost._server.api.http_server.app import HttpApi, Response
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import ECHOED_BYTES_MAX, BufferedResponse
from waypost._server.api.http_server.router import Route, Router
from waypost._server.api.http_server.tokens import query_token, sent_token
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import MISSING_TOKEN, PROTOCOL
from waypost._server.registry.views.filtered import grants_revision
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Overloaded, Unauthenticated, WaypostError

DATACENTER: Final = "dc1"
PREFIX: Final = "/v1/"
_HEALTH_PREFIX: Final = PREFIX + "health/service/"
_BLOCKS: Final = re.compile(rb"(^|&)index=[1-9]")  # Matches the query string of a blocking query.

# The query strings that `at_once` serves, and whether each selects only passing instances.
_PLAIN: Final = {
    b"": False,
    b"passing": True,
    b"passing=": True,
    b"passing=1": True,
    b"passing=true": True,
}


class ConsulApi(HttpApi[Route[Handler]]):
    name = "consul"

    def __init__(
        self,
        features: Features,
        reads: ReadView,
        address: str,
        datacenter: str = DATACENTER,
        *,
        allows_query_token: bool = False,
    ) -> None:
        """Create the API. ``address`` is the native address that this node advertises."""
        super().__init__(Router(ROUTES, {"rest": ".*"}), reads)
        self._features = features
        self._allows_query_token = allows_query_token
        nomad_history = NomadHistory(features.registry.node)
        self.state = ConsulState(self.reads, address, datacenter, nomad_history)

    def filtered_for(self, reads: ReadView) -> ConsulApi:
        """Return a copy of the API that only exposes the data visible through ``reads``."""
        filtered = copy.copy(self)
        filtered.reads = reads
        filtered.state = self.state.filtered_for(reads)
        return filtered

    def at_once(self, request: Request) -> BufferedResponse | None:
        """Respond to an unfiltered health query synchronously, without starting a task.

        This is a fast path for the most common request. Return None for any request that needs the
        regular handler.
        """
        path = request.path
        if not path.startswith(_HEALTH_PREFIX):
            return None
        is_passing = _PLAIN.get(request.query_string)
        if is_passing is None:
            return None

        reads = self.reads
        name = path[len(_HEALTH_PREFIX) :]
        if request.namespace:
            name = service_of(name, request.namespace)
        # A service that has or recently had instances at other sites uses a time-based index
        # instead of a revision. Only the regular handler can compute that index.
        if self.state.sites and (name in self.state.timed_indexes or not reads.is_local(name)):
            return None
        if reads.catalog.service(name) is None:
            return None
        # Just after a restore from a backup, the regular handler may have to refuse the query.
        if reads.restore.is_recent:
            return None

        body = cached_entries(self.state, name, request.namespace, is_passing=is_passing)
        if body is None:
            return None

        of_grants = grants_revision(
            self._features.registry.node.catalog, request.client.info.principal
        )
        headers = read_headers(reads, max(service_index(reads.catalog, name), of_grants))
        return BufferedResponse(200, [*headers, (b"content-type", JSON)], body)

    def close(self) -> None:
        """Wake all blocking queries, so that they respond immediately."""
        for state in (self.state, *self.state.sites.values()):
            state.waits.close()

    def path_of(self, request: Request) -> str:
        """Return the path without the ``/v1/`` prefix. Raise ``Moved`` if it is not canonical."""
        path = request.head.raw_path.decode()
        query = request.query_string
        clean = canonical_path(path)
        if clean == path:
            return request.path.removeprefix(PREFIX)

        # A redirect would have to repeat the token, and clients and proxies log redirects.
        if not query_token(query) and len(clean) + len(query) < ECHOED_BYTES_MAX:
            raise Moved(clean.encode() + (b"?" + query if query else b""))
        return unquote(clean).removeprefix(PREFIX)

    def token_of(self, request: Request, *, is_enforced: bool) -> str:
        """Return the request's token, from its headers or from its URL.

        Proxies and logs record URLs, so a token in the URL is accepted only over TLS and with
        ``--allow-query-token``. If those conditions are not met, the token in the URL raises
        ``Unauthenticated`` while authentication is enforced, and is ignored otherwise.
        """
        token = query_token(request.query_string)
        if token and self._allows_query_token and request.client.scheme == "https":
            return token

        if token and is_enforced:
            raise Unauthenticated(
                "The token was sent in the URL, where proxies and logs can record it. Replace the "
                "token with 'waypost rotate NAME --old 0s --anyway' (or 'waypost revoke NAME' for "
                "a login), and send the new one in the 'X-Consul-Token' header. If the client "
                "cannot do that, use HTTPS and start the nodes with --allow-query-token."
            )
        return sent_token(request.headers)

    async def public_response(
        self, request: Request, error: WaypostError
    ) -> BufferedResponse | None:
        """Let a client log in without a valid token, even if its address has reached a limit.

        Also respond to Spring's health indicator, which does not send the application's token.
        """
        if request.method == "GET" and error.message == MISSING_TOKEN:
            return self._anonymous_response(request)

        is_login = (request.method, request.path) == ("POST", f"{PREFIX}acl/login")
        if not is_login or not isinstance(error, Unauthenticated | Overloaded):
            return None

        PROTOCOL.set(self.name)
        try:
            return await login_response(self._features, request)
        except WaypostError as refusal:
            request.client.info.note_refusal(refusal)
            return self.error_response(refusal)

    def _anonymous_response(self, request: Request) -> BufferedResponse | None:
        """Respond to two requests as Consul does with a default policy of deny."""
        if request.path == f"{PREFIX}status/leader":
            leader = dict(self.state.servers()).get(self.reads.leader, "")
            return BufferedResponse.of(encode_json(leader), 200, JSON)

        # The list of services is empty for a client without a token. A blocking query gets the
        # error instead, because a watcher would delete its routes after an empty list.
        if request.path != f"{PREFIX}catalog/services" or _BLOCKS.search(request.query_string):
            return None
        # The dict lets ``DENY_HEADER`` replace the usual header, which reports the policy "allow".
        headers = dict([*read_headers(self.reads, index=1), DENY_HEADER])
        return BufferedResponse.of(b"{}", 200, JSON, list(headers.items()))

    def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> Awaitable[Response]:
        """Parse the query string and call the route's handler."""
        query = ConsulQuery(request.query_string, request.headers)
        query.check_enterprise()
        rest = parameters.get("rest", "")
        state = self._state_for(route, query.datacenter.lower()) if self.state.sites else self.state
        return route.handler(Call.of(self._features, state, rest, query, request))

    def _state_for(self, route: Route[Handler], datacenter: str) -> ConsulState:
        """Return the ``ConsulState`` for the requested datacenter.

        For a remote datacenter, only reads of the catalog and health endpoints are allowed. Agent
        endpoints ignore the requested datacenter, as in Consul.
        """
        ignores_datacenter = route.path.startswith(("agent/", "status/", "catalog/datacenters"))
        if ignores_datacenter or datacenter not in self.state.sites:
            return self.state

        if route.method != "GET" or not route.path.startswith(("catalog/", "health/")):
            raise ConsulError(
                500,
                "No path to datacenter: This node only has a read-only copy of the services in "
                f"{datacenter}. Send the request to a node in that datacenter.",
            )

        self.state.sites[datacenter].reads.require_fresh()
        return self.state.sites[datacenter]

    async def other_method(self, method: str, allowed: Iterable[str]) -> Response:
        """List the allowed methods in response to OPTIONS, and reject any other method."""
        allow = ",".join(("OPTIONS", *allowed))
        if method == "OPTIONS":
            return BufferedResponse.of(headers=[(b"allow", allow.encode())])
        raise MethodNotAllowed(method, allow)

    def unknown_route(self, path: str) -> ConsulError:
        return why_absent(path)

    def error_response(self, error: Exception) -> BufferedResponse:
        return error_response(error, has_leader=bool(self.reads.leader))
