"""One request of a ``ServiceConsumer``, and the httpx2 clients that send its attempts."""

import ssl
import threading
from collections.abc import Mapping
from functools import cache, partial
from http.cookiejar import CookieJar
from typing import Any, Final, NamedTuple, TypedDict, cast

lazy import httpx2

from waypost._base.net.tls import as_lenient_as_curl
from waypost._base.protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.retries import NO_OTHER_INSTANCE
from waypost._client.calls.call import SyncCall, timeout_of_call
from waypost._client.calls.mutual_tls import MutualTls, context_for
from waypost._client.calls.next_attempt import Step
from waypost._client.calls.redirects import refusal_of_redirect
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.router import CallRouter, shared_route
from waypost._client.consumer.service import LiveService
from waypost.errors import NoInstance
from waypost.integrations import REDIRECTED_BY
from waypost.integrations.httpx._call import classify_httpx_error, timeouts_of_attempt
from waypost.integrations.httpx._connections import resolving_first, with_spares
from waypost.integrations.httpx._deferred_context import DeferredContext
from waypost.integrations.httpx._internals import annotate_redirects, wrap_network_backend
from waypost.simple._registry import ServiceRegistry
from waypost.simple._urls import origin_of, url_of

# The request extension with the origin (scheme, host and port) of the called provider. A redirect
# inherits the extension. If the origin of its URL differs, it goes to another server.
PROVIDER_EXTENSION: Final = "waypost_provider"

# The number of idle connections that a client with mutual TLS keeps, which is httpx's default.
_KEEP_ALIVE_CONNECTIONS: Final = 20


type _Client = httpx2.Client  # Unlike the annotation of a field, an alias does not import httpx2.


class _Clients(NamedTuple):
    keep_alive: _Client
    no_keep_alive: _Client
    other_hosts: _Client


class HttpClients:
    """Lazily created HTTP clients, with and without keep-alive.

    A server may close an idle connection just as the client sends a request. The client then cannot
    determine whether the request was processed (RFC 9112, section 9.3.1). Keep-alive is therefore
    used only for requests that are safe to retry.
    """

    def __init__(self, router: CallRouter) -> None:
        self._hooks: dict[str, Any] = {"request": [partial(_prepare_redirect, router)]}
        self._clients: _Clients | None = None
        self._lock = threading.Lock()
        # The clients with mutual TLS and their contexts, by server name and use of keep-alive.
        self._secured: dict[tuple[str, bool], tuple[MutualTls, httpx2.Client]] = {}

    def secured_client(self, context: MutualTls, *, keep_alive: bool) -> httpx2.Client:
        """Return a client for the providers of one service that have mutual TLS.

        The URLs of these providers still begin with "http://". The client's transport for that
        scheme adds TLS with ``context``. An "https://" URL, as from a redirect, gets ordinary TLS.
        """
        cookies = self._ensure_clients().keep_alive.cookies.jar
        key = (context.server_name, keep_alive)
        with self._lock:
            if key in self._secured:
                cached_context, client = self._secured[key]
                if cached_context is context:
                    return client

            client = httpx2.Client(
                cookies=cookies,
                verify=DeferredContext(cache(_tls_context)),
                mounts={"http://": _mutual_tls_transport(context, keep_alive=keep_alive)},
                trust_env=False,
                event_hooks=self._hooks,
            )
            self._secured[key] = (context, client)
            return client

    def client(self, *, keep_alive: bool) -> httpx2.Client:
        """Return a thread-safe client that connects to providers directly, without a proxy."""
        clients = self._ensure_clients()
        return clients.keep_alive if keep_alive else clients.no_keep_alive

    def timeouts_of(self, options: Mapping[str, Any]) -> dict[str, float | None]:
        """Return the timeout of each phase of a request."""
        default = self._ensure_clients().keep_alive.timeout
        return httpx2.Timeout(options.get("timeout", default)).as_dict()

    def client_for_other_hosts(self) -> httpx2.Client:
        """Return a thread-safe client that uses the proxy settings of the environment."""
        return self._ensure_clients().other_hosts

    def close(self) -> None:
        """Close all connections. Closing twice has no effect."""
        with self._lock:
            clients = self._clients
            self._clients = None
            secured_clients = self._secured.values()
            self._secured = {}

        for client in clients or ():
            client.close()
        for _, client in secured_clients:
            client.close()

    def _ensure_clients(self) -> _Clients:
        with self._lock:
            if self._clients is None:
                annotate_redirects(cast("Any", httpx2))
                context = DeferredContext(cache(_tls_context))
                make = partial(httpx2.Client, cookies=CookieJar(), verify=context)
                make_direct = partial(make, trust_env=False, event_hooks=self._hooks)
                no_reuse = httpx2.Limits(max_keepalive_connections=0)
                self._clients = _Clients(
                    keep_alive=make_direct(transport=_plain_transport(context)),
                    no_keep_alive=make_direct(transport=_plain_transport(context, limits=no_reuse)),
                    other_hosts=make(limits=no_reuse),
                )
            return self._clients


def _tls_context() -> ssl.SSLContext:
    # httpx2 chooses the CAs, because it also finds those in the keychain of macOS.
    return as_lenient_as_curl(httpx2.create_ssl_context())


def _plain_transport(context: DeferredContext, **options: Any) -> httpx2.BaseTransport:
    """Create a transport for the providers without mutual TLS."""
    transport = httpx2.HTTPTransport(verify=context, trust_env=False, **options)
    consequence = "a slow name lookup counts as a connect timeout"
    wrap_network_backend(httpx2, transport, resolving_first, consequence)
    return transport


def _mutual_tls_transport(context: MutualTls, *, keep_alive: bool) -> httpx2.BaseTransport:
    """Create a transport that uses mutual TLS for the "http://" URLs of providers."""
    idle_connections = _KEEP_ALIVE_CONNECTIONS if keep_alive else 0
    limits = httpx2.Limits(max_keepalive_connections=idle_connections)
    to_providers = httpx2.HTTPTransport(verify=context, limits=limits)
    to_others = httpx2.HTTPTransport(verify=context, limits=limits)
    consequence = "each connection with mutual TLS needs a handshake"
    wrap_network_backend(httpx2, to_providers, partial(with_spares, context), consequence)

    class Transport(httpx2.BaseTransport):
        """Adds TLS to a request for the provider, but not to a redirect to another server."""

        def handle_request(self, request: httpx2.Request) -> httpx2.Response:
            url = request.url
            if request.extensions.get(PROVIDER_EXTENSION) != origin_of(str(url)):
                return to_others.handle_request(request)

            # Name the port explicitly, or the new scheme would turn port 80 into 443.
            secured = httpx2.Request(
                request.method,
                url.copy_with(scheme="https", port=url.port or 80),
                headers=request.headers,
                stream=request.stream,
                extensions=request.extensions,
            )
            return to_providers.handle_request(secured)

        def close(self) -> None:
            to_providers.close()
            to_others.close()

    return Transport()


def _prepare_redirect(router: CallRouter, request: httpx2.Request) -> None:
    """Treat the provider's address as a service, and keep its TLS name from other servers."""
    extensions = dict(request.extensions)
    provider_origin = extensions.get(PROVIDER_EXTENSION)
    if extensions.get(REDIRECTED_BY) == provider_origin:
        del extensions[REDIRECTED_BY]

    if origin_of(str(request.url)) != provider_origin:
        extensions["sni_hostname"] = None
    elif refusal := refusal_of_redirect(router, extensions.get(REDIRECTED_BY), request.url.host):
        raise httpx2.ConnectError(refusal, request=request)
    request.extensions = extensions


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of ``httpx2.Client.request``, which validates their values.

    Attributes:
        content: The raw request body.
        data: Form fields to send as the body.
        files: Files to upload as a multipart body.
        json: An object to send as a JSON body.
        params: Query parameters to add to the URL.
        headers: Request headers.
        cookies: Cookies to send.
        auth: Credentials or an authentication handler.
        follow_redirects: Whether to follow redirects. Defaults to False.
        timeout: The timeout for each attempt, in seconds or as an ``httpx2.Timeout``.
        extensions: Low-level request extensions.
    """

    content: Any
    data: Any
    files: Any
    json: Any
    params: Any
    headers: Any
    cookies: Any
    auth: Any
    follow_redirects: bool
    timeout: Any
    extensions: Any


class Choice(NamedTuple):
    """The provider that ``get_service_url`` most recently picked for one scheme, host and port."""

    registry: ServiceRegistry
    service: LiveService
    endpoint: TrackedEndpoint
    is_ambiguous: bool  # Whether a provider of another service has the same scheme, host and port.
    key: AffinityKey | None
    # The name that the certificate must have. It cannot be the host in the URL, because the
    # provider has chosen that host itself.
    tls_name: str

    @property
    def is_gone(self) -> bool:
        """Whether the provider has left its service, or the service is no longer watched."""
        if self.service.is_released:
            return True
        return self.service.pool.find(self.endpoint.id) is not self.endpoint


class ProviderCall(SyncCall["httpx2.Response"]):
    """An HTTP request that is sent to the chosen provider and may fail over to other providers.

    The base class runs the retry loop, with the same rules as in the httpx and requests
    integrations. It gets the provider for each attempt from ``first`` or ``next_step``, passes it
    to ``send``, and asks ``classify`` what an exception means.
    """

    _has_sent = False  # Whether the current attempt has begun to send its request.
    status_field = "status_code"

    def __init__(
        self,
        router: CallRouter,
        http: HttpClients,
        choice: Choice,
        method: str,
        url: str,
        options: RequestOptions,
    ) -> None:
        self._http = http
        self._url = url
        self._options = options
        self.key = choice.key

        base = url_of(choice.endpoint.instance).rstrip("/")

        # The path and query that the caller has appended to the provider's base URL.
        self._suffix = url.removeprefix(base)

        # Fail over only if the URL definitely belongs to this service. If the base URL ends with
        # "/api", then "/api/items" belongs to it, but "/api2" does not.
        is_under_base = not self._suffix or self._suffix.startswith(("/", "?"))
        self._may_fail_over = is_under_base and not choice.is_ambiguous
        self._chosen = choice.endpoint

        self.needs_tls = url.startswith("https:")
        self._tls_name = choice.tls_name
        # If two services share the address, an open connection may have been verified for the
        # name of the other one.
        self._may_reuse = not (self.needs_tls and choice.is_ambiguous)

        self._headers = httpx2.Headers(options.get("headers"))
        timeouts = http.timeouts_of(options)
        self._timeouts = timeouts
        self.read_timeout_s = timeouts["read"]
        timeout_s = timeout_of_call(timeouts["connect"], timeouts["read"])

        route = shared_route(choice.service)
        super().__init__(router, route, method, _is_replayable(options), timeout_s)

    def target(self) -> str:
        return httpx2.URL(self._url).raw_path.decode()

    def headers(self) -> HeaderItems:
        return self._headers.raw

    def first(self) -> Step:
        return self._chosen

    def send(self, endpoint: TrackedEndpoint) -> httpx2.Response:
        url = self._url
        if endpoint is not self._chosen:  # Move the path and query to the other provider's URL.
            base = url_of(endpoint.instance)
            url = base.rstrip("/") + self._suffix if self._suffix else base

        is_first_attempt = len(self.tried) == 1  # ``tried`` already includes this attempt.
        # A server may close a reused connection just as the request is sent. Take that risk only
        # if the request may be repeated, and give every retry a new connection.
        keep_alive = self._may_reuse and self.is_idempotent and is_first_attempt
        instance = endpoint.instance
        if mutual_tls := context_for(instance, self.route.service):
            client = self._http.secured_client(mutual_tls, keep_alive=keep_alive)
        else:
            client = self._http.client(keep_alive=keep_alive)
        self._has_sent = False

        # Add this attempt's headers, timeout and extensions to a copy of the caller's options.
        options = self._options.copy()
        headers = httpx2.Headers(self._headers)
        options["headers"] = headers
        headers[TARGET_HEADER] = target_of(instance.service, instance.host, instance.port)
        if server_name := self.settings.server_name:
            headers.setdefault("host", server_name)

        options["timeout"] = httpx2.Timeout(**timeouts_of_attempt(self._timeouts, self))
        callers_extensions: Mapping[str, Any] = options.get("extensions") or {}
        extensions: dict[str, Any] = dict(callers_extensions)
        extensions.setdefault("sni_hostname", server_name or self._tls_name)
        extensions["trace"] = partial(self._trace, callers_extensions.get("trace"))
        extensions[PROVIDER_EXTENSION] = origin_of(str(httpx2.URL(url)))
        options["extensions"] = extensions
        return client.request(self.method, url, **options)

    def _trace(self, callers_trace: Any, event: str, details: Any) -> None:
        """Follow an attempt through httpcore's trace events, and pass them on to the caller."""
        if event.endswith("receive_response_body.started"):
            # The attempt's time limit ends with the headers. httpcore reads this value next.
            details["request"].extensions["timeout"]["read"] = self.read_timeout_s
        if event.endswith("send_request_headers.started"):
            self._has_sent = True
        if callers_trace is not None:
            callers_trace(event, details)

    def classify(self, error: Exception) -> Outcome:
        outcome = classify_httpx_error(httpx2, error)
        # A connection error after sending has begun is not the provider's. It belongs to a redirect
        # or to a call that the request body made, so the provider may have seen the request.
        is_from_later_request = outcome == "failed_before_sending" and self._has_sent
        return "failed_after_sending" if is_from_later_request else outcome

    def is_pool_full(self, error: Exception) -> bool:
        return isinstance(error, httpx2.PoolTimeout)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, httpx2.TimeoutException)

    def no_instance(self, why: str) -> Exception:
        return httpx2.ConnectError(why) if self.tried else NoInstance(why)

    def next_step(self) -> Step:
        step = super().next_step()
        if step is self._chosen or not isinstance(step, TrackedEndpoint):
            return step  # This step does not move the request to another provider.

        # A provider's own URL decides the scheme, so failing over could downgrade the request.
        is_downgrade = self.needs_tls and not url_of(step.instance).startswith("https:")
        return step if self._may_fail_over and not is_downgrade else NO_OTHER_INSTANCE


def _is_replayable(options: RequestOptions) -> bool:
    """Return True if the request body can be sent twice, unlike a file or a generator."""
    if options.get("files"):
        return False
    bodies = options.get("content"), options.get("data")
    return all(isinstance(body, bytes | str | Mapping | None) for body in bodies)
