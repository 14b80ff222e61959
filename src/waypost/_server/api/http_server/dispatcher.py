"""Authenticate HTTP requests and dispatch them to an API by path prefix.

The authentication *mode* is "open" (no token is checked), "mixed" (tokens are checked, but are
optional) or "enforced" (a token is required). A *principal* is an authenticated client. If its
grants restrict what it may read, its requests go to a *filtered* copy of the API.

The connection first offers a request to ``at_once``, which answers cached reads without a task. All
other requests go to ``serve``.
"""

import logging
from collections.abc import Mapping, Sequence
from time import perf_counter
from typing import Any, Final

import msgspec

from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.access.identities import Grants
from waypost._server.api.http_server.app import AtOnce, HttpApi
from waypost._server.api.http_server.browsers import CONSOLE_HEADER, refusal_page
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.proxies import Proxies
from waypost._server.api.http_server.request import ClientGone, Request
from waypost._server.api.http_server.requests import sender_of
from waypost._server.api.http_server.responses import TEXT, BufferedResponse
from waypost._server.api.http_server.tokens import TOKEN_HEADER, query_token, sent_token
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    PROTOCOL,
    Principal,
    identity_account,
)
from waypost._server.registry.namespaces import NO_AGENT, default_namespace
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.scheduler import ACCOUNT
from waypost.errors import Unauthenticated, WaypostError

log = logging.getLogger("waypost.api.http")

AnyApi = HttpApi[Any]
_HEALTH_PATHS: Final = ("/healthz", "/readyz")
FILTERED_APIS_MAX: Final = 2_048
"""The maximum number of cached API objects that are filtered for a specific identity.

The cache is cleared when it is full, so memory use does not grow with the number of identities.
"""


class _Access(msgspec.Struct, frozen=True):
    """The result of authenticating a request."""

    principal: Principal | None
    grants: Grants | None
    """The principal's grants at the time of authentication."""
    account: str
    """The name under which the scheduler shares out time to the request's work."""
    namespace: str
    api: AnyApi
    """The API, filtered by the grants."""
    reader: Principal | None
    """The principal whose grants filter ``api``, or None if ``api`` is not filtered.

    All requests of an identity share one filtered API, so that API has its own copy of the
    principal.
    """


class ApiDispatcher:
    """The handler of a node's HTTP port, which all HTTP-based APIs share."""

    def __init__(
        self,
        registry: NodeRegistry,
        main: AnyApi,
        mounted: Mapping[str, AnyApi],
        hosts: Hosts,
        proxies: Proxies | None = None,
    ) -> None:
        """Create a dispatcher.

        ``mounted`` maps the first path segment to an API, and ``main`` serves all other paths.
        Requests without a token are rejected unless ``hosts`` allows their Host header.
        """
        self._registry = registry
        self._main = main
        self.mounted = mounted
        self._hosts = hosts
        self._proxies = proxies or Proxies()
        self.connection_tracker = registry.connection_tracker

        self._in_progress: dict[Request, _Access] = {}
        """The requests in progress, which are authorized again if an identity changes."""
        self._filtered: dict[tuple[str, AnyApi], tuple[AnyApi, Principal]] = {}
        """Filtered copies of the APIs, keyed by identity name and unfiltered API."""
        self._access_version = 0
        """A number that changes with the mode and with any identity."""
        self.mode: AuthMode = "open"

    def account_of(self, token: str, address: str) -> str:
        """Return the name under which a request that is not yet authenticated is scheduled."""
        return self.connection_tracker.account_of(token, address)

    def at_once(self, request: Request) -> AtOnce:
        """Try to respond to a read from a cache. Return None if the request needs ``serve``.

        The connection calls this method only for requests without a body.
        """
        if request.method != "GET":
            return None

        api = self._api_for(request)
        try:
            if self.mode == "open":
                self._hosts.check(request.headers)
                request.namespace = self._namespace_of(request, None)
                return api.at_once(request)

            # Checking a login is asynchronous, and health probes have their own rules.
            has_login = api.has_login or CONSOLE_HEADER in request.headers
            if has_login or request.path in _HEALTH_PATHS:
                return None
            if self._proxies.networks:
                self._use_forwarded_address(request)
            access = self._authenticate(request, api)
            return access.api.at_once(request)
        except Exception as error:  # ``serve`` tries again, and sends the error if it recurs.
            if not isinstance(error, WaypostError):
                log.error("A request failed with an unexpected error.", exc_info=error)
            return None

    async def serve(self, request: Request) -> None:
        """Authenticate a request, pass it to its API, and send the response."""
        api = self._api_for(request)
        if self._proxies.networks:
            self._use_forwarded_address(request)

        info = request.client.info
        try:
            # A client may have logged in instead of sending a token, as the web console does.
            token_hashes: Sequence[bytes] = ()
            has_login = api.has_login or CONSOLE_HEADER in request.headers
            if has_login and self.mode != "open":
                token_hashes = await api.token_hashes_of(request)

            access = self._authenticate(request, api, token_hashes)
            principal = access.principal
            info.count_toward(principal)
        except WaypostError as error:
            request.respond(await self._refusal(request, api, error))
            return

        # In this mode, only a health probe gets this far without a principal.
        if principal is None and self.mode == "enforced":
            request.respond(self._health_response(request.path))
            return

        self._in_progress[request] = access
        # The handler and the code that it calls read these context variables.
        PRINCIPAL.set(principal)
        PROTOCOL.set(api.name)
        ACCOUNT.set(access.account)

        api = access.api
        started_s = request.awaited_since or perf_counter()
        resource = None
        try:
            try:
                resource, parameters = api.find(request)
                response = await api.start(request, resource, parameters)
            except ClientGone:
                raise
            except Exception as error:
                if not isinstance(error, WaypostError):
                    log.error("A request failed with an unexpected error.", exc_info=error)
                response = api.error_response(error)

            api.observe(resource, request.method, response.status_code, started_s)
            if response.status_code == 403 and principal is not None:
                info.note("denied", f"{request.method} {request.path}")

            if isinstance(response, BufferedResponse):
                request.respond(response)
            else:
                await response.send(request)
        finally:
            del self._in_progress[request]

    async def _refusal(
        self, request: Request, api: AnyApi, error: WaypostError
    ) -> BufferedResponse:
        """Return the response to a request that failed authentication or exceeded a limit."""
        if self.mode != "open":
            # Schedule the rest of the work as that of an anonymous client.
            request.client.info.forget()
            ACCOUNT.set(request.client.info.account)
            public = await api.public_response(request, error)
            if public is not None:
                return public
            request.client.info.note_refusal(error)
        return refusal_page(request, error) or api.error_response(error)

    def _use_forwarded_address(self, request: Request) -> None:
        """Replace a trusted proxy's address with that of its client, once per request."""
        if not request.client.is_forwarded:
            self._proxies.unwrap(request)
            client = request.client
            client.info.address = client.address
            client.info.is_exposed = client.is_exposed

    def _authenticate(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes] = ()
    ) -> _Access:
        """Authenticate a request, and set its namespace.

        A connection caches the result for its latest token until an identity changes.
        Raise an error if the credentials or the Host header are rejected.
        """
        client = request.client
        headers = request.headers
        query = request.query_string

        # The cache key has everything that the result depends on, if only the headers matter.
        key = (
            self._access_version,
            api,
            headers.get("authorization"),
            headers.get(TOKEN_HEADER),
            CONSOLE_HEADER in headers,
            None if client.agent is None else client.agent.default,
        )
        only_headers_matter = not (
            token_hashes
            or client.is_forwarded
            or request.path in _HEALTH_PATHS
            or (query and query_token(query))
        )

        cached_key, cached_access = client.cached
        if only_headers_matter and key == cached_key:
            access: _Access = cached_access
            client.info.principal = access.principal
            request.namespace = access.namespace
            return access

        principal = self._principal_of(request, api, token_hashes)
        request.namespace = self._namespace_of(request, principal)
        grants = None if principal is None else principal.identity.grants
        account = identity_account(principal)
        filtered_api, reader = self._filtered_for(principal, api)
        access = _Access(principal, grants, account, request.namespace, filtered_api, reader)

        # Do not cache the subclass for operators. An operator's token depends on the cluster
        # secret, whose changes ``_access_version`` does not track.
        is_cacheable = type(principal) is Principal and principal.has_token
        if is_cacheable and only_headers_matter and not client.info.insecure_reason:
            client.cached = key, access
        return access

    def _principal_of(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes]
    ) -> Principal | None:
        """Check the credentials and the Host header. Return None if no principal is needed."""
        client = request.client
        headers = request.headers
        principal = client.operator
        info = client.info

        if principal is None and self.mode != "open" and request.path not in _HEALTH_PATHS:
            # A relayed request must not get permissions because of the address that it comes from.
            is_direct = sender_of(client.address, headers) and self._hosts.is_fixed(headers)
            info.is_relayed = client.agent is not None or not is_direct
            token = api.token_of(request, is_enforced=self.mode == "enforced")
            principal = info.authenticate(token, token_hashes)

        # The Host check prevents DNS rebinding attacks. Skip the check for requests with a valid
        # token, because an attacker's web page cannot obtain a token.
        if principal is None or not principal.has_token:
            self._hosts.check(headers)
        return principal

    def _namespace_of(self, request: Request, principal: Principal | None) -> str:
        """Return the default namespace of a request. The console uses only full names."""
        agent = request.client.agent
        identities = self._registry.node.catalog.identities
        if CONSOLE_HEADER in request.headers:
            return ""

        token = ""
        if principal is None and identities.by_token_hash:
            # Without authentication, a token still selects its namespace. It grants nothing here,
            # so it is accepted in the query as well as in the headers.
            token = query_token(request.query_string) or sent_token(request.headers)
        return default_namespace(identities, principal, token, agent.default if agent else NO_AGENT)

    def _health_response(self, path: str) -> BufferedResponse:
        """Return a one-word response for a liveness or readiness probe.

        These endpoints require no token, because Kubernetes probes don't send one. The response
        must therefore not reveal any details.
        """
        if path == "/healthz":
            return BufferedResponse.of(b"alive\n", 200, TEXT)
        is_ready, _ = self._registry.node.is_ready()
        if is_ready:
            return BufferedResponse.of(b"ready\n", 200, TEXT)
        return BufferedResponse.of(b"busy\n", 503, TEXT)

    def _filtered_for(
        self, principal: Principal | None, api: AnyApi
    ) -> tuple[AnyApi, Principal | None]:
        """Return the API as a principal may see it, and the copy of the principal that filters it.

        The result is cached per identity. If nothing must be hidden, return ``api`` and None.
        """
        if principal is None or not principal.is_limited:
            return api, None

        key = principal.identity.name, api
        filtered = self._filtered.get(key)
        if filtered is None:
            if len(self._filtered) >= FILTERED_APIS_MAX:
                self._filtered.clear()
            reader = principal.copy()
            filtered = api.filtered_for(self._registry.view(reader)), reader
            self._filtered[key] = filtered
        return filtered

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or the identities, also to open requests."""
        self.mode = mode
        self._access_version += 1
        self._filtered.clear()
        for request, access in self._in_progress.items():
            if not self._reauthorize(request, access):
                request.cancel(is_revoked=True)

    def _reauthorize(self, request: Request, access: _Access) -> bool:
        """Give a request its identity's current grants. Return False if its handler must end."""
        principal = access.principal
        before = access.grants
        if principal is None or before is None:  # The request was not authenticated.
            return self.mode != "enforced"

        try:
            principal.refresh()
        except Unauthenticated:
            return False

        if access.reader is not None:
            access.reader.identity = principal.identity

        grants = principal.identity.grants
        if request.can_be_repeated:  # The connection restarts the handler with the new grants.
            return grants == before
        is_running_write = not (request.is_responding or request.can_be_refused)
        if is_running_write:
            return True  # A write is authorized again when it is applied.

        # A handler checks the namespace and the admin grant only at its start.
        has_lost_admin = before.admin and not grants.admin
        return grants.namespace == before.namespace and not has_lost_admin

    def close(self) -> None:
        """Complete the long-polling requests and close the event streams of every API."""
        for api in (self._main, *self.mounted.values()):
            api.close()

    def abandon(self) -> None:
        """Cancel all requests in progress."""
        for request in self._in_progress:
            request.cancel()

    def _api_for(self, request: Request) -> AnyApi:
        first_segment, _, _ = request.path.lstrip("/").partition("/")
        return self.mounted.get(first_segment, self._main)
