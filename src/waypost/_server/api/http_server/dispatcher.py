"""Find out who sent an HTTP request, and pass it to the API for its path.

The connection first offers a request to ``at_once``, which answers cached reads without a task. All
other requests go to ``serve``.

In the authentication mode "open", no token is checked. In "mixed", tokens are checked but optional,
and in "enforced", they are required.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_network
from time import perf_counter
from typing import Final, NamedTuple
lazy from html import escape

import msgspec
from msgspec.structs import replace

from waypost._base.net.ip import read_address
from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.access.identities import Grants
from waypost._server.api.http_server.app import AnyApi, AtOnce
from waypost._server.api.http_server.errors import headers_of, status_of
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.request import ClientGone, Request
from waypost._server.api.http_server.responses import TEXT, BufferedResponse
from waypost._server.api.http_server.tokens import (
    CONSOLE_HEADER,
    TOKEN_HEADER,
    query_token,
    sent_token,
)
from waypost._server.api.http_server.validation import sender_of
from waypost._server.catalog.access.advice import operation_suffix
from waypost._server.registry.auth.principals import (
    PROTOCOL,
    Principal,
    identity_account,
    using_principal,
)
from waypost._server.registry.namespaces import NO_AGENT, default_namespace
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.scheduler import ACCOUNT
from waypost.errors import Unauthenticated, WaypostError

# The start of the Accept header of a page load. Java's HTTP client also lists text/html first.
_NAVIGATION: Final = "text/html,application/xhtml+xml"

# The paths of the liveness and readiness probes, which need no token.
_HEALTH_PATHS: Final = ("/healthz", "/readyz")

# The maximum number of cached API objects that are filtered for a specific identity. The cache is
# cleared when it is full, so memory use does not grow with the number of identities.
FILTERED_APIS_MAX: Final = 2_048

_PROXY_HEADERS: Final = ("forwarded", "x-forwarded-for", "via")

log = logging.getLogger("waypost.api.http")


class _Access(msgspec.Struct, frozen=True):
    """The result of authenticating a request."""

    principal: Principal | None
    grants: Grants | None  # The principal's grants at the time of authentication.
    account: str  # The name under which the scheduler shares out time to the request's work.
    namespace: str
    api: AnyApi  # The API that serves the request, which is filtered if the grants require that.

    # The copy of the principal with which a filtered `api` checks its reads, or else None.
    api_principal: Principal | None


class _FilteredApi(NamedTuple):
    """A filtered copy of an API, which all requests of one identity share."""

    api: AnyApi

    # The API's own copy of the principal, which does not belong to any one request.
    principal: Principal


class Proxies:
    """The trusted proxies of ``serve --proxy-from``, whose headers name the real client."""

    def __init__(self, networks: Collection[str] = ()) -> None:
        self.networks = [ip_network(network, strict=False) for network in networks]

    def unwrap(self, request: Request) -> None:
        """Give a request from a trusted proxy the address and scheme of the original client."""
        if not self._is_trusted(request.client.address):
            return

        schemes = _values(request, "x-forwarded-proto")
        is_tls = bool(schemes) and schemes[-1] == "https"
        client = replace(request.client, is_forwarded=True)
        request.client = client
        if is_tls:
            client.scheme = "https"

        hops = _values(request, "x-forwarded-for")
        # Each proxy appends one address. Use the last address that is not a trusted proxy, because
        # the client may have forged the earlier entries.
        while len(hops) > 1 and self._is_trusted(hops[-1]):
            hops.pop()
        address = read_address(hops[-1]) if hops else None

        # Ignore a forwarded loopback address. Such an address refers to the proxy's machine, so the
        # client must not be treated as local to this node.
        if address is not None and not address.is_loopback:
            client.address = str(address)
            client.is_exposed = not is_tls
            headers = request.headers.items()
            request.headers = {name: value for name, value in headers if name not in _PROXY_HEADERS}

    def _is_trusted(self, host: str) -> bool:
        address = read_address(host)
        return address is not None and any(address in network for network in self.networks)


def _values(request: Request, header: str) -> list[str]:
    text = request.headers.get(header)
    return [] if text is None else [item.strip() for item in text.split(",")]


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

        self._mode: AuthMode = "open"
        self._access_version = 0  # A number that changes with the mode and with any identity.

        # Filtered copies of the APIs, keyed by identity name and unfiltered API.
        self._filtered: dict[tuple[str, AnyApi], _FilteredApi] = {}

        # The requests in progress, which are authorized again if an identity changes.
        self._in_progress: dict[Request, _Access] = {}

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
            if self._mode == "open":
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
            if has_login and self._mode != "open":
                token_hashes = await api.token_hashes_of(request)

            access = self._authenticate(request, api, token_hashes)
            principal = access.principal
            info.count_toward(principal)
        except WaypostError as error:
            request.respond(await self._refusal(request, api, error))
            return

        # In this mode, only a health probe gets this far without a principal.
        if principal is None and self._mode == "enforced":
            request.respond(self._health_response(request.path))
            return

        self._in_progress[request] = access
        # The handler and the code that it calls read these context variables.
        PROTOCOL.set(api.name)
        ACCOUNT.set(access.account)

        try:
            with using_principal(principal):
                await self._handle(request, access)
        finally:
            del self._in_progress[request]

    async def _handle(self, request: Request, access: _Access) -> None:
        """Pass an authenticated request to its API, and send the response or the error."""
        api = access.api
        started_s = request.awaited_since or perf_counter()
        resource = None
        operation = ""
        try:
            resource, parameters = api.find(request)
            response = await api.start(request, resource, parameters)
        except ClientGone:
            raise
        except Exception as error:
            if not isinstance(error, WaypostError):
                log.error("A request failed with an unexpected error.", exc_info=error)
            response = api.error_response(error)
            operation = operation_suffix(error)

        api.observe(resource, request.method, response.status_code, started_s)
        if response.status_code == 403 and access.principal is not None:
            request.client.info.note("denied", f"{request.method} {request.path}{operation}")

        if isinstance(response, BufferedResponse):
            request.respond(response)
        else:
            await response.send(request)

    async def _refusal(
        self, request: Request, api: AnyApi, error: WaypostError
    ) -> BufferedResponse:
        """Return the response to a request that failed authentication or exceeded a limit."""
        if self._mode != "open":
            # Schedule the rest of the work as that of an anonymous client.
            request.client.info.forget()
            ACCOUNT.set(request.client.info.account)
            public = await api.public_response(request, error)
            if public is not None:
                return public
            request.client.info.note_refusal(error)
        return _refusal_page(request, error) or api.error_response(error)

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

    # Authentication

    def _authenticate(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes] = ()
    ) -> _Access:
        """Authenticate a request, and set its namespace and its connection's principal.

        ``token_hashes`` are the credentials of a login, if the client has one. Raise an error if
        the credentials or the Host header are rejected.

        Most clients send the same token header with every request, so each connection caches its
        latest result.
        """
        client = request.client
        headers = request.headers
        query = request.query_string

        # The key has everything that the result of an ordinary request depends on.
        cache_key = (
            self._access_version,
            api,
            headers.get("authorization"),
            headers.get(TOKEN_HEADER),
            CONSOLE_HEADER in headers,
            None if client.agent is None else client.agent.default,
        )
        bypasses_cache = (
            token_hashes
            or client.is_forwarded
            or request.path in _HEALTH_PATHS
            or (query and query_token(query))
        )

        cached_key, cached_access = client.cached
        if not bypasses_cache and cache_key == cached_key:
            access: _Access = cached_access
            client.info.principal = access.principal
            request.namespace = access.namespace
            return access

        access = self._check_credentials(request, api, token_hashes)

        # The exact type excludes the subclass ``OperatorPrincipal``. An operator's token depends on
        # the cluster secret, whose changes ``_access_version`` does not track.
        is_cacheable = type(access.principal) is Principal and access.principal.has_token
        if is_cacheable and not bypasses_cache and not client.info.insecure_reason:
            client.cached = cache_key, access
        return access

    def _check_credentials(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes]
    ) -> _Access:
        """Authenticate a request without the connection's cache, and set its namespace."""
        principal = self._principal_of(request, api, token_hashes)
        request.namespace = self._namespace_of(request, principal)
        grants = None if principal is None else principal.identity.grants
        account = identity_account(principal)

        api_principal = None
        if principal is not None and principal.is_limited:
            api, api_principal = self._filtered_for(principal, api)
        return _Access(principal, grants, account, request.namespace, api, api_principal)

    def _principal_of(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes]
    ) -> Principal | None:
        """Check the credentials and the Host header. Return None if no principal is needed."""
        client = request.client
        headers = request.headers
        principal = client.operator
        info = client.info

        if principal is None and self._mode != "open" and request.path not in _HEALTH_PATHS:
            # A relayed request must not get permissions because of the address that it comes from.
            direct_sender = sender_of(client.address, headers)  # It is "" for a relayed request.
            is_direct = direct_sender and self._hosts.is_fixed(headers)
            info.is_relayed = client.agent is not None or not is_direct
            token = api.token_of(request, is_enforced=self._mode == "enforced")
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

    def _filtered_for(self, principal: Principal, api: AnyApi) -> _FilteredApi:
        """Return the API as a principal may see it. The result is cached per identity."""
        key = principal.identity.name, api
        filtered = self._filtered.get(key)
        if filtered is None:
            if len(self._filtered) >= FILTERED_APIS_MAX:
                self._filtered.clear()
            api_principal = principal.copy()
            view = self._registry.view(api_principal)
            filtered = _FilteredApi(api.filtered_for(view), api_principal)
            self._filtered[key] = filtered
        return filtered

    # Changes of access, and shutdown

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or the identities, also to open requests."""
        self._mode = mode
        self._access_version += 1
        self._filtered.clear()
        for request, access in self._in_progress.items():
            if not self._reauthorize(request, access):
                request.cancel(is_revoked=True)

    def _reauthorize(self, request: Request, access: _Access) -> bool:
        """Give a request its identity's current grants. Return False if its handler must end.

        A request whose credentials have become invalid always ends. See ``_may_continue`` for the
        others.
        """
        principal = access.principal
        old_grants = access.grants
        if principal is None or old_grants is None:  # The request was not authenticated.
            return self._mode != "enforced"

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


def _refusal_page(request: Request, error: WaypostError) -> BufferedResponse | None:
    """Return an error as a web page, or None unless a browser wants to display the response."""
    if not request.headers.get("accept", "").startswith(_NAVIGATION):
        return None

    # The link is relative, so that it also works below the path of a proxy.
    depth = request.head.raw_path.count(b"/") - 1
    root = "../" * depth if depth > 0 else "./"
    page = (
        '<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">'
        f"<title>Waypost</title><h1>Waypost</h1><p>{escape(error.message)}</p>"
        f'<p><a href="{root}">Open the console</a></p></html>'
    )

    headers = [*headers_of(error), (b"content-security-policy", b"default-src 'none'")]
    return BufferedResponse.of(
        page.encode(), status_of(error), b"text/html; charset=utf-8", headers
    )
