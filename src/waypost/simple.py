"""A simple, blocking API that treats a service as a name and a provider as a URL.

In the provider's process::

    registry = ServiceRegistry()
    ServiceProvider("orders", "http://127.0.0.1:9001", registry).start()

In the consumer's process::

    consumer = ServiceConsumer("orders")
    url = consumer.get_service_url()
    print(consumer.call_service(url).text)

All three classes are thread-safe. They are built on ``waypost.connect``, which also offers health
states, draining, watches and asyncio support.
"""

import atexit
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from http.cookiejar import CookieJar
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypedDict, Unpack
from urllib.parse import urlsplit

from waypost._balance.affinity import AffinityKey
from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._balance.policy_names import validate_policy
from waypost._balance.retries import NO_OTHER_INSTANCE
from waypost._calls.balancer import (
    Balancer,
    CallRouter,
    router_of,
    shared_route,
)
from waypost._calls.call import timeout_of_call
from waypost._calls.failover import Step
from waypost._calls.loops import SyncCall
from waypost._calls.mutual_tls import MutualTls, context_for
from waypost._calls.request import HeaderItems
from waypost._client.blocking import (
    BlockingRegistration,
    BlockingService,
    current_core,
    live_service_of,
)
from waypost._client.connect import connect
from waypost._client.consumer.service import LiveService
from waypost._client.provider.check import Check
from waypost._client.settings.extras import require_server
from waypost._client.settings.namespace import verbatim
from waypost._client.settings.options import TIMEOUT_S
from waypost._net.host_port import url_host
from waypost._os.concealed import conceal
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.calls.call_settings import PolicyName
from waypost._protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._protocol.calls.destinations import destination_of, full_host_of
from waypost._protocol.missing_sites import MissingSites
from waypost.errors import Invalid, NoInstance, UnknownInstance, UnknownService, WaypostError
from waypost.integrations.httpx._deferred_context import DeferredContext
from waypost.integrations.httpx._transports import classify_httpx_error, timeouts_of_attempt
from waypost.model import Instance, validate_host, validate_service

if TYPE_CHECKING:
    import httpx2

    from waypost._server.app import ServerThread

__all__ = ["RequestOptions", "ServiceConsumer", "ServiceProvider", "ServiceRegistry"]

log = SafeLogger("waypost.client")

PORTS: Final = {"http": 80, "https": 443}
CHOSEN_MAX: Final = 4096
"""The maximum number of provider URLs that a consumer remembers from ``get_service_url``.

The limit keeps the URLs of removed providers from accumulating in memory.
"""
CHOSEN_SPARE: Final = 256
"""The number of cached URLs above which the URLs of removed providers are dropped.

Below this number, a call to a removed provider's URL still fails over to another provider.
"""
SCHEME: Final = "scheme"
"""The metadata key for the scheme of a provider's URL."""
PATH: Final = "path"
"""The metadata key for the path of a provider's URL."""
_PROVIDER: Final = "waypost_provider"
"""The request extension with the origin of the provider that an attempt is sent to."""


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


class ServiceRegistry:
    """A blocking, thread-safe client that maps service names to provider URLs.

    Call ``close`` when done, or use the object in a ``with`` statement.

    Attributes:
        address: The address of the registry, or "" if the default address is used.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        embedded: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Create a client, and optionally start a registry in this process.

        Args:
            address: The address or connection string of the registry. Defaults to ``$WAYPOST``, or
                to 127.0.0.1:8300 if that variable is not set.
            embedded: If True, run an in-memory registry in this process until ``close`` is called.
                Other processes can connect to it at ``self.address``.
            timeout: How long a call waits for the registry before it raises ``Unavailable``, in
                seconds.

        Raises:
            Invalid: An argument is invalid, or both ``address`` and ``embedded`` are set.
            Rejected: ``embedded`` is set, but the server is not installed or cannot run on this
                platform.
        """
        self._embedded: ServerThread | None = None
        self.address = address or ""
        address = conceal(address)
        if embedded:
            if address is not None:
                raise Invalid(
                    "An embedded registry chooses its own address. Pass either address or "
                    "embedded=True, but not both.",
                    field="address",
                )
            self._embedded = _start_embedded()
            self.address = self._embedded.server.native_address

        try:
            # Don't cache an embedded registry's data on disk, because the registry exits with this
            # process.
            self._client = connect(
                self.address or None, timeout=timeout, cache_dir=None if embedded else "auto"
            ).blocking()
        except BaseException:
            if self._embedded is not None:
                self._embedded.stop()
            raise

        self._views: dict[tuple[str, PolicyName | PolicyFunction | None], BlockingService] = {}
        self._registered: dict[tuple[str, str], BlockingRegistration] = {}
        self._lock = threading.Lock()
        if embedded:
            atexit.register(self.close)

    def register(
        self,
        name: str,
        url: str,
        *,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        checks: Sequence[Check] | None = None,
        wait: float | None = None,
    ) -> None:
        """Register ``url`` as an instance of a service.

        The instance stays registered until ``deregister`` or ``close`` is called, or until the
        process exits or crashes. Registering the same URL again has no effect.

        Args:
            name: The service name, such as "orders" or "team-a/orders".
            url: The base URL of the provider, such as "http://10.0.0.5:9001/api".
            weight: The share of traffic relative to other instances, from 0 to 65535. The "random"
                and "round_robin" policies ignore it, except that 0 always drains the instance. None
                counts as 1.
            zone: The availability zone of the instance.
            version: The version of the software that the instance runs.
            tags: Labels that consumers can filter by.
            meta: Up to 64 key-value pairs that consumers can read and filter by.
            checks: Health checks for the registry to run against the instance.
            wait: How long to wait for an unreachable registry before raising, in seconds. If None,
                the instance is registered in the background once the registry is back.

        Raises:
            Invalid: An argument is invalid.
            Rejected: The registry rejected the instance.
            Denied: ``wait`` is set, and the token may not register this service.
            Unavailable: The client is closed, or ``wait`` is set and the registry did not
                acknowledge the instance in time.
        """
        scheme, host, port, path = _split_url(url)
        with self._lock:
            if (name, url) in self._registered:
                return

        full_meta = {**(meta or {}), SCHEME: scheme}
        if path:
            full_meta[PATH] = path
        registration = self._client.register(
            name,
            host=host,
            port=port,
            weight=weight,
            zone=zone,
            version=version,
            tags=tags,
            meta=full_meta,
            checks=checks,
            wait=wait,
        )

        with self._lock:
            first = self._registered.setdefault((name, url), registration)
        if first is not registration:  # Another thread registered the URL first.
            registration.deregister()

    def deregister(self, name: str, url: str) -> None:
        """Remove ``url`` from a service, even if another process registered it.

        Nothing happens if the URL is not registered.

        Args:
            name: The service name.
            url: The base URL of the provider.

        Raises:
            Invalid: The service name or the URL is malformed.
            Denied: The token may not deregister instances of this service.
            Unavailable: The registry is unreachable, and this object did not register the URL.
        """
        wanted = _split_url(url)
        with self._lock:
            registration = self._registered.pop((name, url), None)
        if registration is not None:
            registration.leave()
            return

        try:
            instances = self._client.resolve(name, health="any").instances
        except MissingSites:  # Only local instances can be deregistered, and there are none.
            instances = ()
        for instance in instances:
            if _split_url(url_of(instance)) == wanted:
                with suppress(UnknownInstance, UnknownService):  # It may have been removed already.
                    self._client.deregister(name, instance.id)

    def get_service(
        self,
        name: str,
        policy: PolicyName | PolicyFunction | None = None,
        *,
        key: AffinityKey | None = None,
    ) -> str | None:
        """Pick one provider of a service.

        Args:
            name: The service name.
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``. Defaults to the
                service's setting, or else to "least_response_time".
            key: The key for the "affinity" policy. Equal keys get the same provider.

        Returns:
            The base URL of the provider, or None if no instance is available.

        Raises:
            Invalid: The service name or the policy is invalid.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        try:
            return url_of(self._view(name, policy).pick(key=key))
        except NoInstance:
            return None

    def get_services(self, name: str) -> list[str]:
        """List the available providers of a service.

        Args:
            name: The service name.

        Returns:
            The base URLs of the providers that can currently be picked, without duplicates.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        return list(dict.fromkeys(map(url_of, self._view(name).instances)))

    def _view(
        self, name: str, policy: PolicyName | PolicyFunction | None = None
    ) -> BlockingService:
        """Return the live view of a service, creating it on first use."""
        with self._lock:
            view = self._views.get((name, policy))
            if view is None:
                view = self._client.service(name, policy)
                self._views[name, policy] = view
                # A view keeps its watch open, so only cache it until the client's next sweep.
                current_core(self._client).on_sweep.add(self._views.clear)
        return view

    def close(self) -> None:
        """Deregister this object's URLs, disconnect, and stop the embedded registry, if any.

        Closing twice has no effect.
        """
        self._client.close()
        self._registered.clear()
        if self._embedded is not None:
            atexit.unregister(self.close)
            self._embedded.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class ServiceProvider:
    """A provider that is registered between ``start`` and ``stop``, or within a ``with`` block.

    Attributes:
        name: The service name.
        url: The base URL of the provider.
    """

    def __init__(
        self,
        name: str,
        url: str,
        registry: ServiceRegistry | None = None,
        *,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        checks: Sequence[Check] | None = None,
    ) -> None:
        """Create a provider without registering it yet.

        Args:
            name: The service name, such as "orders" or "team-a/orders".
            url: The base URL of the provider, such as "http://10.0.0.5:9001/api".
            registry: The registry to use. Defaults to a new ``ServiceRegistry()``, which ``stop``
                closes.
            weight: The share of traffic relative to other instances, from 0 to 65535. The "random"
                and "round_robin" policies ignore it, except that 0 always drains the instance. None
                counts as 1.
            zone: The availability zone of the instance.
            version: The version of the software that the instance runs.
            tags: Labels that consumers can filter by.
            meta: Up to 64 key-value pairs that consumers can read and filter by.
            checks: Health checks for the registry to run against the instance.

        Raises:
            Invalid: The service name or the URL is malformed.
        """
        validate_service(name)
        _split_url(url)
        self.name = name
        self.url = url
        self._given = registry
        self._registry: ServiceRegistry | None = None
        """The registry in which the provider is registered, or None while it is stopped."""
        self._details: dict[str, Any] = {
            "weight": weight,
            "zone": zone,
            "version": version,
            "tags": tags,
            "meta": meta,
            "checks": checks,
        }

    def start(self, *, wait: float | None = None) -> Self:
        """Register the provider until ``stop`` is called or the process exits.

        Args:
            wait: How long to wait for an unreachable registry before raising, in seconds. If None,
                the provider is registered in the background once the registry is back.

        Returns:
            This provider.

        Raises:
            Invalid: An argument of the constructor is invalid.
            Rejected: The registry rejected the instance.
            Denied: ``wait`` is set, and the token may not register this service.
            Unavailable: ``wait`` is set, and the registry did not acknowledge the instance in time.
        """
        if self._registry is None:
            registry = self._given or ServiceRegistry()
            try:
                registry.register(self.name, self.url, **self._details, wait=wait)
            except BaseException:
                self._close_if_own(registry)
                raise
            self._registry = registry
            log.info("Providing %s at %s.", self.name, self.url)
        return self

    def stop(self) -> None:
        """Deregister the provider. Stopping twice has no effect."""
        registry = self._registry
        self._registry = None
        if registry is not None:
            try:
                registry.deregister(self.name, self.url)
            finally:
                self._close_if_own(registry)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _close_if_own(self, registry: ServiceRegistry) -> None:
        if registry is not self._given:
            registry.close()


class _Clients(NamedTuple):
    keep_alive: "httpx2.Client"
    no_keep_alive: "httpx2.Client"
    other_hosts: "httpx2.Client"


class _Http:
    """Lazily created HTTP clients, with and without keep-alive.

    A server may close an idle connection just as the client sends a request. The client then cannot
    determine whether the request was processed (RFC 9112, section 9.3.1). Keep-alive is therefore
    used only for requests that are safe to retry.
    """

    def __init__(self) -> None:
        self._clients: _Clients | None = None
        self._lock = threading.Lock()
        self._secured: dict[tuple[str, bool], tuple[MutualTls, httpx2.Client]] = {}
        """The clients with mutual TLS and their contexts, by server name and use of keep-alive."""

    def secured_client(self, context: MutualTls, *, keep_alive: bool) -> "httpx2.Client":
        """Return a client for the providers of one service that have mutual TLS.

        The URLs of these providers still begin with "http://". The client's transport for that
        scheme adds TLS with ``context``. An "https://" URL, as from a redirect, gets ordinary TLS.
        """
        import httpx2

        class Transport(httpx2.HTTPTransport):
            """Adds TLS to a request for the provider, but not to a redirect to another server."""

            def handle_request(self, request: httpx2.Request) -> httpx2.Response:
                url = request.url
                if request.extensions.get(_PROVIDER) == _origin(str(url)):
                    # Name the port explicitly, or the new scheme would turn port 80 into 443.
                    request = httpx2.Request(
                        request.method,
                        url.copy_with(scheme="https", port=url.port or 80),
                        headers=request.headers,
                        stream=request.stream,
                        extensions=request.extensions,
                    )
                return super().handle_request(request)

        cookies = self._ensure_clients().keep_alive.cookies.jar
        key = (context.server_name, keep_alive)
        with self._lock:
            if key in self._secured:
                cached_context, client = self._secured[key]
                if cached_context is context:
                    return client

            limits = httpx2.Limits(max_keepalive_connections=20 if keep_alive else 0)
            client = httpx2.Client(
                cookies=cookies,
                verify=DeferredContext(httpx2.create_ssl_context),
                mounts={"http://": Transport(verify=context, limits=limits)},
                trust_env=False,
                event_hooks={"request": [_detach_redirect]},
            )
            self._secured[key] = (context, client)
            return client

    def client(self, *, keep_alive: bool) -> "httpx2.Client":
        """Return a thread-safe client that connects to providers directly, without a proxy."""
        clients = self._ensure_clients()
        return clients.keep_alive if keep_alive else clients.no_keep_alive

    def timeouts_of(self, options: RequestOptions) -> dict[str, float | None]:
        """Return the timeout of each phase of a request."""
        default = self._ensure_clients().keep_alive.timeout
        timeout_class = type(default)  # This is ``httpx2.Timeout``, without an import per request.
        return timeout_class(options.get("timeout", default)).as_dict()

    def client_for_other_hosts(self) -> "httpx2.Client":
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
        import httpx2

        with self._lock:
            if self._clients is None:
                context = DeferredContext(httpx2.create_ssl_context)
                make = partial(httpx2.Client, cookies=CookieJar(), verify=context)
                hooks = {"request": [_detach_redirect]}
                no_reuse = httpx2.Limits(max_keepalive_connections=0)
                self._clients = _Clients(
                    keep_alive=make(trust_env=False, event_hooks=hooks),
                    no_keep_alive=make(trust_env=False, event_hooks=hooks, limits=no_reuse),
                    other_hosts=make(limits=no_reuse),
                )
            return self._clients


def _detach_redirect(request: "httpx2.Request") -> None:
    """Remove the service's TLS name from a redirect to another server."""
    if request.extensions.get(_PROVIDER) not in (None, _origin(str(request.url))):
        request.extensions = {**request.extensions, "sni_hostname": None}


class _Choice(NamedTuple):
    """The provider that ``get_service_url`` most recently picked for one scheme, host and port."""

    registry: ServiceRegistry
    service: LiveService
    endpoint: TrackedEndpoint
    is_ambiguous: bool
    """Whether a provider of another service has the same scheme, host and port."""
    key: AffinityKey | None
    tls_name: str
    """The name that the certificate must have.

    The host in the URL cannot be that name, because the provider has chosen the host itself.
    """

    @property
    def is_gone(self) -> bool:
        """Whether the provider has left its service, or the service is no longer watched."""
        if self.service.is_released:
            return True
        return self.service.pool.find(self.endpoint.id) is not self.endpoint


class _ProviderCall(SyncCall["httpx2.Response"]):
    """An HTTP request that is sent to the chosen provider and may fail over to other providers.

    The retry rules are the same as in the httpx and requests integrations.
    """

    _has_sent = False
    """Whether the current attempt has begun to send its request."""
    status_field = "status_code"

    def __init__(
        self,
        router: CallRouter,
        http: _Http,
        choice: _Choice,
        method: str,
        url: str,
        options: RequestOptions,
    ) -> None:
        import httpx2

        self._library = httpx2
        self._http = http
        self._url = url
        self._options = options
        self.key = choice.key

        base = url_of(choice.endpoint.instance).rstrip("/")
        self._suffix = url.removeprefix(base)
        """The path and query that the caller has appended to the provider's base URL."""
        self.needs_tls = url.startswith("https:")
        self._tls_name = choice.tls_name
        # If two services share the address, an open connection may have been verified for the
        # name of the other one.
        self._may_reuse = not (self.needs_tls and choice.is_ambiguous)
        # Fail over only if the URL definitely belongs to this service.
        self._may_fail_over = not choice.is_ambiguous and self._suffix[:1] in ("", "/", "?")
        self._chosen = choice.endpoint

        self._headers = httpx2.Headers(options.get("headers"))
        timeouts = http.timeouts_of(options)
        self._timeouts = timeouts
        self.read_timeout_s = timeouts["read"]
        timeout_s = timeout_of_call(timeouts["connect"], timeouts["read"])

        route = shared_route(choice.service)
        super().__init__(router, route, method, _is_replayable(options), timeout_s)

    def target(self) -> str:
        return self._library.URL(self._url).raw_path.decode()

    def headers(self) -> HeaderItems:
        return self._headers.raw

    def first(self) -> Step:
        return self._chosen

    def send(self, endpoint: TrackedEndpoint) -> "httpx2.Response":
        url = self._url
        if endpoint is not self._chosen:
            base = url_of(endpoint.instance)
            url = base.rstrip("/") + self._suffix if self._suffix else base

        is_first_attempt = len(self.tried) == 1  # ``tried`` already includes this attempt.
        keep_alive = self._may_reuse and self.is_idempotent and is_first_attempt
        options = self._options.copy()
        instance = endpoint.instance
        if context := context_for(instance, self.route.service):
            client = self._http.secured_client(context, keep_alive=keep_alive)
        else:
            client = self._http.client(keep_alive=keep_alive)

        self._has_sent = False
        headers = self._library.Headers(self._headers)
        options["headers"] = headers
        headers[TARGET_HEADER] = target_of(instance.service, instance.host, instance.port)
        if server_name := self.settings.server_name:
            headers.setdefault("host", server_name)

        options["timeout"] = self._library.Timeout(**timeouts_of_attempt(self._timeouts, self))
        callers_extensions: Mapping[str, Any] = options.get("extensions") or {}
        extensions: dict[str, Any] = dict(callers_extensions)
        extensions.setdefault("sni_hostname", server_name or self._tls_name)
        extensions["trace"] = partial(self._trace, callers_extensions.get("trace"))
        extensions[_PROVIDER] = _origin(str(self._library.URL(url)))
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
        outcome = classify_httpx_error(self._library, error)
        # A connection error after sending has begun is not the provider's. It belongs to a redirect
        # or to a call that the request body made, so the provider may have seen the request.
        is_later = outcome == "failed_before_sending" and self._has_sent
        return "failed_after_sending" if is_later else outcome

    def is_pool_full(self, error: Exception) -> bool:
        return isinstance(error, self._library.PoolTimeout)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, self._library.TimeoutException)

    def no_instance(self, why: str) -> Exception:
        return self._library.ConnectError(why) if self.tried else NoInstance(why)

    def next_step(self) -> Step:
        step = super().next_step()
        if step is self._chosen or not isinstance(step, TrackedEndpoint):
            return step
        # A provider's own URL decides the scheme, so failing over could downgrade the request.
        is_downgrade = self.needs_tls and not url_of(step.instance).startswith("https:")
        return step if self._may_fail_over and not is_downgrade else NO_OTHER_INSTANCE


def _is_replayable(options: RequestOptions) -> bool:
    """Return True if the request body can be sent twice, unlike a file or a generator."""
    if options.get("files"):
        return False
    bodies = options.get("content"), options.get("data")
    return all(isinstance(body, bytes | str | Mapping | None) for body in bodies)


class ServiceConsumer:
    """A thread-safe HTTP client that finds the providers of a service and balances calls over them.

    Call ``close`` when done, or use the object in a ``with`` statement.

    Attributes:
        name: The default service name, or None if each call names its service.
    """

    def __init__(
        self,
        name: "str | ServiceRegistry | None" = None,
        registry: ServiceRegistry | None = None,
        *,
        policy: PolicyName | PolicyFunction | None = None,
    ) -> None:
        """Create a consumer.

        Args:
            name: The default service name. If it is omitted, pass a name to each
                ``get_service_url`` call. A ``ServiceRegistry`` in this position is treated as
                ``registry``.
            registry: The registry to use. Defaults to a new ``ServiceRegistry()``, which ``close``
                closes.
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``. Defaults to the
                service's setting, or else to "least_response_time".

        Raises:
            Invalid: The service name or the policy is invalid.
        """
        if isinstance(name, ServiceRegistry):
            registry = name
            name = None
        if name is not None:
            validate_service(name)
        if policy is not None:
            validate_policy(policy)

        self.name = name
        self._given = registry
        self._registry = registry or ServiceRegistry()
        self._policy: PolicyName | PolicyFunction | None = policy
        self._chosen: dict[str, _Choice] = {}
        """The latest pick for each origin, oldest first. ``call_service`` looks its URL up here."""

        if policy == "affinity":
            # A Balancer with this policy requires a function that finds the key in a request. Here,
            # the caller passes the key to ``get_service_url`` instead, so the function finds none.
            balancer = Balancer(key=lambda _: None)
        else:
            balancer = Balancer(policy=policy)
        self._router = router_of(balancer)
        self._http = _Http()
        self._lock = threading.Lock()

    def get_service_url(
        self,
        name: "str | ServiceRegistry | None" = None,
        registry: ServiceRegistry | None = None,
        *,
        key: AffinityKey | None = None,
    ) -> str:
        """Pick one provider of a service.

        Args:
            name: The service name. Defaults to this consumer's service. A ``ServiceRegistry`` in
                this position is treated as ``registry``.
            registry: The registry to query. Defaults to this consumer's registry.
            key: The key for the "affinity" policy. Equal keys get the same provider.

        Returns:
            The base URL of the provider, to pass to ``call_service``. The provider has chosen its
            scheme and host. To require TLS, call ``https://NAME.waypost`` instead.

        Raises:
            Invalid: The service name is missing or malformed, or the policy does not use a key.
            NoInstance: No instance is available. The message explains why.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        if isinstance(name, ServiceRegistry):
            registry = name
            name = None
        name = name or self.name
        if name is None:
            raise Invalid(
                "No service name was given. Pass it to this method or to the constructor, as in "
                "ServiceConsumer('orders').",
                field="name",
            )

        registry = registry or self._registry
        service = self._service(registry, name)
        endpoint = service.pick_for_call(key)
        url = url_of(endpoint.instance)

        with self._lock:
            last = self._chosen.pop(_origin(url), None)
            is_ambiguous = last is not None and (
                last.is_ambiguous or last.service.name != service.name
            )
            self._chosen[_origin(url)] = _Choice(
                registry, service, endpoint, is_ambiguous, key, full_host_of(name)
            )
            if last is None and len(self._chosen) > CHOSEN_SPARE:
                self._forget_oldest()
        return url

    def _service(self, registry: ServiceRegistry, name: str) -> LiveService:
        return live_service_of(registry._view(name, self._policy))  # pyright: ignore[reportPrivateUsage]

    def _forget_oldest(self) -> None:
        """Forget the oldest URL whose provider is gone, or the oldest of all if space is short."""
        is_full = len(self._chosen) > CHOSEN_MAX
        for origin, choice in self._chosen.items():
            if is_full or choice.is_gone:
                del self._chosen[origin]
                return

    def start(self) -> "httpx2.Response":
        """Pick a provider of this consumer's service, and send it a GET request.

        Returns:
            The response, regardless of its status code.

        Raises:
            Invalid: The consumer was created without a service name.
            NoInstance: No instance is available.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
            httpx2.HTTPError: The last attempt got no response.
        """
        url = self.get_service_url()
        response = self.call_service(url)
        log.info("%s at %s responded with status %d.", self.name, url, response.status_code)
        return response

    def call_service(
        self, url: str, method: str = "GET", **options: Unpack[RequestOptions]
    ) -> "httpx2.Response":
        """Send an HTTP request to a provider, and record the result for load balancing.

        If the provider is unreachable, the request goes to another provider of the service. An
        idempotent request is also retried after a broken connection, or a status of 429 or 5xx.
        With ``follow_redirects``, only idempotent requests are retried. The service's call settings
        apply, except for a key in a header or a cookie, because the URL has chosen the provider.

        A provider with TLS needs a certificate for ``NAME.waypost``, where NAME is the service for
        which this consumer last returned the provider's address. To verify another name, pass
        ``extensions={"sni_hostname": "orders.example.com"}``.

        Args:
            url: A URL from ``get_service_url``, optionally with a path or query appended. A URL on
                any other server is requested once, and proxy settings apply only to such a URL.
            method: The HTTP method.
            **options: Arguments for ``httpx2.Client.request``, such as ``json`` or ``timeout``. See
                ``RequestOptions``.

        Returns:
            The response of the last attempt, regardless of its status code.

        Raises:
            httpx2.HTTPError: The last attempt got no response.
        """
        choice = self._chosen.get(_origin(url))
        if choice is None:
            return self._http.client_for_other_hosts().request(method, url, **options)

        if choice.service.is_released:  # Failing over requires the current providers.
            with suppress(WaypostError):
                service = self._service(choice.registry, verbatim(choice.service.name))
                choice = choice._replace(service=service)
        return _ProviderCall(self._router, self._http, choice, method.upper(), url, options).run()

    def close(self) -> None:
        """Close the connections to providers, and the registry client if this consumer created it.

        Closing twice has no effect.
        """
        self._http.close()
        if self._given is None:
            self._registry.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def url_of(instance: Instance) -> str:
    """Build the base URL of an instance. The scheme defaults to http, unless TLS is declared."""
    to = destination_of(instance, "")
    # The scheme in the metadata describes only the instance's main port.
    declared = instance.meta.get(SCHEME) if to.port == instance.port else None
    scheme = declared or ("https" if to.uses_tls else "http")
    port = "" if PORTS.get(scheme) == to.port else f":{to.port}"
    return f"{scheme}://{url_host(instance.host)}{port}{instance.meta.get(PATH, '')}"


def _split_url(url: str) -> tuple[str, str, int, str]:
    """Split a URL into scheme, host, port and path, or raise ``Invalid``."""
    try:
        parts = urlsplit(url)
        port = parts.port or PORTS.get(parts.scheme)
    except ValueError as error:
        raise _invalid(url, str(error)) from error
    if not parts.scheme or not parts.hostname:
        raise _invalid(url, "the scheme or host is missing")
    if port is None:
        raise _invalid(url, f"the scheme {parts.scheme} has no default port")
    if parts.username is not None or parts.query or parts.fragment:
        raise _invalid(url, "a username, query or fragment is not allowed")
    validate_host(parts.hostname)
    return parts.scheme, parts.hostname, port, parts.path


def _invalid(url: str, what: str) -> Invalid:
    return Invalid(
        f"The URL {url!r} is invalid ({what}). Use the form 'http://host:port/path'.", field="url"
    )


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}"


def _start_embedded() -> "ServerThread":
    require_server()
    from waypost._server.app import ServerThread
    from waypost._server.config import ServerConfig

    return ServerThread(ServerConfig(native_port=0, http_port=None)).start()
