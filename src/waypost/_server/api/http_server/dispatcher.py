"""Authenticate HTTP requests and dispatch them to an API by path prefix."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import Message, Receive, Scope, Send

from waypost._protocol.identities import AuthMode, Grants
from waypost._server.api.http_server.app import AtOnce, HttpApi
from waypost._server.api.http_server.disconnects import ClientGone
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.proxies import Proxies
from waypost._server.api.http_server.requests import sender_of
from waypost._server.api.http_server.tokens import consul_token, sent_token
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import PRINCIPAL, PROTOCOL, Principal
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Unauthenticated, WaypostError

AnyApi = HttpApi[Any]
_HEALTH_PATHS: Final = ("/healthz", "/readyz")
SEEN_MAX: Final = 2_048
"""The maximum number of cached API objects that are filtered for a specific identity.

The cache is cleared when it is full, so memory use does not grow with the number of identities.
"""


class ApiDispatcher:
    """The ASGI application for a node's HTTP port, which all HTTP-based APIs share."""

    def __init__(
        self,
        registry: NodeRegistry,
        main: AnyApi,
        mounted: Mapping[str, AnyApi],
        hosts: Hosts,
        proxies: Proxies | None = None,
        *,
        allow_query_token: bool = False,
    ) -> None:
        """Create a dispatcher.

        ``mounted`` maps the first path segment to an API, and ``main`` serves all other paths.
        Requests without a token are rejected unless ``hosts`` allows their Host header.
        ``allow_query_token`` lets Consul clients send their token in the URL, over TLS.
        """
        self._allow_query_token = allow_query_token
        self._registry = registry
        self._main = main
        self._mounted = mounted
        self._hosts = hosts
        self._proxies = proxies or Proxies()
        self.connection_tracker = registry.connection_tracker
        self._requests: dict[asyncio.Task[object], tuple[Principal | None, Grants | None]] = {}
        """The requests in progress, keyed by task.

        Each value holds the request's principal and the grants that the principal had when the
        request started.
        """
        self._filtered: dict[tuple[str, AnyApi], AnyApi] = {}
        """Filtered copies of the APIs, keyed by identity name and unfiltered API."""
        self.mode: AuthMode = "open"

    def at_once(self, scope: Scope) -> AtOnce:
        """Try to handle a request synchronously, without creating a task.

        This method is only called for requests without a body. Return None if the request needs the
        regular asynchronous handler.
        """
        try:
            if self.mode == "open":
                self._hosts.check(scope)
                return self._api_for(scope).at_once(scope)
            if scope["method"] != "GET" or scope["path"] in _HEALTH_PATHS:
                return None
            if self._api_for(scope).has_login:
                return None
            principal = self._principal_of(self._proxies.as_sent(scope))
            return self._filtered_for(principal, self._api_for(scope)).at_once(scope)
        except WaypostError:
            return None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Authenticate a request and pass it to its API."""
        api = self._api_for(scope)
        if api.preflight is not None and scope["method"] == "OPTIONS":
            await api.preflight(scope, receive, send)
            return
        if self._proxies.networks:
            scope = self._proxies.as_sent(scope)
        try:
            has_login = api.has_login and self.mode != "open"
            token_hashes = await api.token_hashes_of(Request(scope, receive)) if has_login else []
            principal = self._principal_of(scope, token_hashes)
        except ClientGone:
            return
        except WaypostError as error:
            if self.mode != "open":
                scope["client_info"].note_refusal(error)
            await api.error_response(error)(scope, receive, send)
            return
        task = asyncio.current_task()
        assert task is not None
        self._requests[task] = principal, None if principal is None else principal.identity.grants
        # Set the principal even if it is None. The task inherits the context of the previous
        # request on this connection, and would otherwise run with that request's principal.
        PRINCIPAL.set(principal)
        PROTOCOL.set(api.name)
        try:
            if principal is not None:
                await self._handle_as_principal(principal, scope, receive, send)
            elif self.mode == "enforced":
                await self._health_response(scope["path"])(scope, receive, send)
            else:
                await api(scope, receive, send)
        finally:
            del self._requests[task]

    def _principal_of(self, scope: Scope, token_hashes: Sequence[bytes] = ()) -> Principal | None:
        """Authenticate a request and return its principal.

        Raise an error if the credentials or the Host header are rejected.
        """
        principal: Principal | None = scope.get("operator")
        if principal is None and self.mode != "open" and scope["path"] not in _HEALTH_PATHS:
            headers = {name.decode(): value.decode("latin-1") for name, value in scope["headers"]}
            client_info: ClientInfo = scope["client_info"]
            client_info.address, client_info.is_exposed = scope["client"][0], scope["is_exposed"]
            client_info.is_relayed = bool(scope.get("agent")) or not sender_of(
                client_info.address, headers
            )
            principal = client_info.identify(self._token_of(scope, headers), token_hashes)
        # The Host check prevents DNS rebinding attacks. Skip the check for requests with a valid
        # token, because an attacker's web page cannot obtain a token.
        if principal is None or not principal.has_token:
            self._hosts.check(scope)
        return principal

    def _token_of(self, scope: Scope, headers: Mapping[str, str]) -> str:
        if not scope["query_string"] or self._api_for(scope).name != "consul":
            return sent_token(headers)
        return consul_token(
            scope,
            headers,
            allows_query=self._allow_query_token,
            is_enforced=self.mode == "enforced",
        )

    async def _handle_as_principal(
        self, principal: Principal, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Handle a request, and record it in the access log if the response is 403."""

        async def send_noted(message: Message) -> None:
            if message.get("status") == 403:
                scope["client_info"].note("denied", f"{scope['method']} {scope['path']}")
            await send(message)

        await self._filtered_for(principal, self._api_for(scope))(scope, receive, send_noted)

    def _health_response(self, path: str) -> PlainTextResponse:
        """Return a one-word response for a liveness or readiness probe.

        These endpoints require no token, because Kubernetes probes don't send one. The response
        must therefore not reveal any details.
        """
        if path == "/healthz":
            return PlainTextResponse("alive\n")
        is_ready, _ = self._registry.is_ready()
        return PlainTextResponse("ready\n") if is_ready else PlainTextResponse("busy\n", 503)

    def _filtered_for(self, principal: Principal | None, api: AnyApi) -> AnyApi:
        """Return a copy of the API filtered by the principal's grants, cached per identity."""
        if principal is None or principal.identity.grants.admin:
            return api
        key = principal.identity.name, api
        filtered = self._filtered.get(key)
        if filtered is None:
            if len(self._filtered) >= SEEN_MAX:
                self._filtered.clear()
            filtered = self._filtered[key] = api.filtered_for(self._registry.view(principal))
        return filtered

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or the identities.

        Cancel any request in progress whose principal's permissions have changed.
        """
        self.mode = mode
        self._filtered.clear()
        for task, (principal, grants) in self._requests.items():
            try:
                if principal is not None:
                    principal.refresh()
            except Unauthenticated:
                task.cancel()
            is_changed = principal is not None and principal.identity.grants != grants
            if is_changed or (principal is None and mode == "enforced"):
                task.cancel()

    def close(self) -> None:
        """Complete the long-polling requests and close the event streams of every API."""
        for api in (self._main, *self._mounted.values()):
            api.close()

    def abandon(self) -> None:
        """Cancel all requests in progress."""
        for task in self._requests:
            task.cancel()

    def _api_for(self, scope: Scope) -> AnyApi:
        path: str = scope["path"]
        return self._mounted.get(path.lstrip("/").partition("/")[0], self._main)
