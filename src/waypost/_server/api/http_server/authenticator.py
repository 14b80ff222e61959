"""Find out who sent an HTTP request, and which copy of an API may serve it.

The authentication *mode* is "open" (no token is checked), "mixed" (tokens are checked, but are
optional) or "enforced" (a token is required). A *principal* is an authenticated client. If its
grants restrict what it may read, its requests go to a *filtered* copy of the API.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec

from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.access.identities import Grants
from waypost._server.api.http_server.app import HttpApi
from waypost._server.api.http_server.browsers import CONSOLE_HEADER
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.requests import sender_of
from waypost._server.api.http_server.tokens import TOKEN_HEADER, query_token, sent_token
from waypost._server.registry.auth.principals import (
    Principal,
    identity_account,
)
from waypost._server.registry.namespaces import NO_AGENT, default_namespace
from waypost._server.registry.operations.services import NodeRegistry

AnyApi = HttpApi[Any]
HEALTH_PATHS: Final = ("/healthz", "/readyz")
"""The paths of the liveness and readiness probes, which need no token."""
FILTERED_APIS_MAX: Final = 2_048
"""The maximum number of cached API objects that are filtered for a specific identity.

The cache is cleared when it is full, so memory use does not grow with the number of identities.
"""


class Access(msgspec.Struct, frozen=True):
    """The result of authenticating a request."""

    principal: Principal | None
    grants: Grants | None
    """The principal's grants at the time of authentication."""
    account: str
    """The name under which the scheduler shares out time to the request's work."""
    namespace: str
    api: AnyApi
    """The API that serves the request, which is filtered if the grants require that."""
    api_principal: Principal | None
    """The copy of the principal with which a filtered ``api`` checks its reads, or else None."""


class _FilteredApi(NamedTuple):
    """A filtered copy of an API, which all requests of one identity share."""

    api: AnyApi
    principal: Principal
    """The API's own copy of the principal, which does not belong to any one request."""


class Authenticator:
    """Authenticates the requests on a node's HTTP port."""

    def __init__(self, registry: NodeRegistry, hosts: Hosts) -> None:
        """Requests without a token are rejected unless ``hosts`` allows their Host header."""
        self._registry = registry
        self._hosts = hosts
        self.mode: AuthMode = "open"
        self._filtered: dict[tuple[str, AnyApi], _FilteredApi] = {}
        """Filtered copies of the APIs, keyed by identity name and unfiltered API."""
        self._access_version = 0
        """A number that changes with the mode and with any identity."""

    def set_mode(self, mode: AuthMode) -> None:
        """Set the mode, and invalidate the caches. Also call this if an identity changes."""
        self.mode = mode
        self._access_version += 1
        self._filtered.clear()

    def authenticate(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes] = ()
    ) -> Access:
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
            or request.path in HEALTH_PATHS
            or (query and query_token(query))
        )

        cached_key, cached_access = client.cached
        if not bypasses_cache and cache_key == cached_key:
            access: Access = cached_access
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
    ) -> Access:
        """Authenticate a request without the connection's cache, and set its namespace."""
        principal = self._principal_of(request, api, token_hashes)
        request.namespace = self.namespace_of(request, principal)
        grants = None if principal is None else principal.identity.grants
        account = identity_account(principal)

        api_principal = None
        if principal is not None and principal.is_limited:
            api, api_principal = self._filtered_for(principal, api)
        return Access(principal, grants, account, request.namespace, api, api_principal)

    def _principal_of(
        self, request: Request, api: AnyApi, token_hashes: Sequence[bytes]
    ) -> Principal | None:
        """Check the credentials and the Host header. Return None if no principal is needed."""
        client = request.client
        headers = request.headers
        principal = client.operator
        info = client.info

        if principal is None and self.mode != "open" and request.path not in HEALTH_PATHS:
            # A relayed request must not get permissions because of the address that it comes from.
            direct_sender = sender_of(client.address, headers)  # It is "" for a relayed request.
            is_direct = direct_sender and self._hosts.is_fixed(headers)
            info.is_relayed = client.agent is not None or not is_direct
            token = api.token_of(request, is_enforced=self.mode == "enforced")
            principal = info.authenticate(token, token_hashes)

        # The Host check prevents DNS rebinding attacks. Skip the check for requests with a valid
        # token, because an attacker's web page cannot obtain a token.
        if principal is None or not principal.has_token:
            self._hosts.check(headers)
        return principal

    def namespace_of(self, request: Request, principal: Principal | None) -> str:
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
