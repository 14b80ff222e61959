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

from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.access.identities import Grants
from waypost._server.api.http_server.app import AtOnce
from waypost._server.api.http_server.authenticator import (
    HEALTH_PATHS,
    Access,
    AnyApi,
    Authenticator,
)
from waypost._server.api.http_server.browsers import CONSOLE_HEADER, refusal_page
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.proxies import Proxies
from waypost._server.api.http_server.request import ClientGone, Request
from waypost._server.api.http_server.responses import TEXT, BufferedResponse
from waypost._server.registry.auth.principals import PRINCIPAL, PROTOCOL
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.scheduler import ACCOUNT
from waypost.errors import Unauthenticated, WaypostError

log = logging.getLogger("waypost.api.http")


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
        self._authenticator = Authenticator(registry, hosts)
        self._proxies = proxies or Proxies()
        self.connection_tracker = registry.connection_tracker

        self._in_progress: dict[Request, Access] = {}
        """The requests in progress, which are authorized again if an identity changes."""

    def account_of(self, token: str, address: str) -> str:
        """Return the name under which a request that is not yet authenticated is scheduled."""
        return self.connection_tracker.accounts.scheduler_account(token, address)

    def at_once(self, request: Request) -> AtOnce:
        """Try to respond to a read from a cache. Return None if the request needs ``serve``.

        The connection calls this method only for requests without a body.
        """
        if request.method != "GET":
            return None

        api = self._api_for(request)
        try:
            if self._authenticator.mode == "open":
                self._hosts.check(request.headers)
                request.namespace = self._authenticator.namespace_of(request, None)
                return api.at_once(request)

            # Checking a login is asynchronous, and health probes have their own rules.
            has_login = api.has_login or CONSOLE_HEADER in request.headers
            if has_login or request.path in HEALTH_PATHS:
                return None
            if self._proxies.networks:
                self._use_forwarded_address(request)
            access = self._authenticator.authenticate(request, api)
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

        authenticator = self._authenticator
        info = request.client.info
        try:
            # A client may have logged in instead of sending a token, as the web console does.
            token_hashes: Sequence[bytes] = ()
            has_login = api.has_login or CONSOLE_HEADER in request.headers
            if has_login and authenticator.mode != "open":
                token_hashes = await api.token_hashes_of(request)

            access = authenticator.authenticate(request, api, token_hashes)
            principal = access.principal
            info.count_toward(principal)
        except WaypostError as error:
            request.respond(await self._refusal(request, api, error))
            return

        # In this mode, only a health probe gets this far without a principal.
        if principal is None and authenticator.mode == "enforced":
            request.respond(self._health_response(request.path))
            return

        self._in_progress[request] = access
        # The handler and the code that it calls read these context variables.
        PRINCIPAL.set(principal)
        PROTOCOL.set(api.name)
        ACCOUNT.set(access.account)

        filtered_api = access.api
        started_s = request.awaited_since or perf_counter()
        resource = None
        try:
            try:
                resource, parameters = filtered_api.find(request)
                response = await filtered_api.start(request, resource, parameters)
            except ClientGone:
                raise
            except Exception as error:
                if not isinstance(error, WaypostError):
                    log.error("A request failed with an unexpected error.", exc_info=error)
                response = filtered_api.error_response(error)

            filtered_api.observe(resource, request.method, response.status_code, started_s)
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
        if self._authenticator.mode != "open":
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

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or the identities, also to open requests."""
        self._authenticator.set_mode(mode)
        for request, access in self._in_progress.items():
            if not self._reauthorize(request, access):
                request.cancel(is_revoked=True)

    def _reauthorize(self, request: Request, access: Access) -> bool:
        """Give a request its identity's current grants. Return False if its handler must end.

        A request whose credentials have become invalid always ends. See ``_may_continue`` for the
        others.
        """
        principal = access.principal
        old_grants = access.grants
        if principal is None or old_grants is None:  # The request was not authenticated.
            return self._authenticator.mode != "enforced"

        try:
            principal.refresh()
        except Unauthenticated:
            return False

        if access.api_principal is not None:
            access.api_principal.identity = principal.identity
        return _may_continue(request, old_grants, principal.identity.grants)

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


def _may_continue(request: Request, old: Grants, new: Grants) -> bool:
    """Return True if a handler that started with the ``old`` grants may go on with the ``new``."""
    # A request without a body, an effect or a response, such as a blocking query, is restarted by
    # its connection if the handler ends. The client does not notice, so any change ends it.
    if request.can_be_repeated:
        return new == old

    # A write that may already have had an effect needs its response. The write is authorized again
    # when it is applied.
    is_running_write = not request.is_responding and not request.can_be_refused
    if is_running_write:
        return True

    # Other requests, such as event streams and uploads, would fail if their handler ended. They
    # end only for a change to something that a handler checks just once, at its start.
    has_lost_admin = old.admin and not new.admin
    return new.namespace == old.namespace and not has_lost_admin
