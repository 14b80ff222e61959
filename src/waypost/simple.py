"""The front page: three plain, blocking classes.

    registry = ServiceRegistry()
    ServiceProvider("orders", "http://127.0.0.1:9001", registry).start()

and, in another process,

    consumer = ServiceConsumer("orders")
    url = consumer.get_service_url()
    print(consumer.call_service(url).text)

A service is a name and a provider is a URL; everything else is decided by defaults.  All three may
be used by any number of threads.  Whoever needs more (health, drains, watches, asyncio) uses
``waypost.connect``, which this stands on.
"""

import atexit
import logging
import math
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http.cookiejar import CookieJar
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypedDict, Unpack
from urllib.parse import urlsplit

from waypost._client.blocking import BlockingRegistration, BlockingService, live_service_of
from waypost._client.check import Check
from waypost._client.connect import connect
from waypost._client.extras import require_server
from waypost._client.options import TIMEOUT_S
from waypost._client.service import LiveService
from waypost._protocol.host_port import url_host
from waypost.balance import DEFAULT_POLICY, Endpoint, PolicyName
from waypost.balance.pool import validate_policy
from waypost.errors import Invalid, NoInstance, UnknownInstance, UnknownService
from waypost.integrations._outbound.balanced_call import FailureKind, SyncCall
from waypost.integrations._outbound.balancer import (
    SAFE_METHODS,
    Balancer,
    CallRouter,
    router_of,
    shared_route,
)
from waypost.integrations._outbound.httpx_transports import classify_httpx_error
from waypost.model import Instance, validate_host, validate_service

if TYPE_CHECKING:
    import httpx2

    from waypost._server.app import ServerThread

__all__ = ["RequestOptions", "ServiceConsumer", "ServiceProvider", "ServiceRegistry"]

log = logging.getLogger("waypost.client")

PORTS: Final = {"http": 80, "https": 443}
CHOSEN_MAX: Final = 4096
SCHEME: Final = "scheme"
PATH: Final = "path"
"""Keys in an instance's meta for what host and port do not say."""


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of ``httpx2.Client.request``, which checks their values."""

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
    """A registry: who provides what, and where."""

    def __init__(
        self,
        address: str | None = None,
        *,
        embedded: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Talk to the registry at ``address``, by default at ``$WAYPOST`` or 127.0.0.1:8300.

        With ``embedded`` it runs in this process, in memory, for as long as this object is open;
        give its ``address`` to the other processes.  ``timeout`` is for how many seconds a call may
        wait for the registry before it raises ``Unavailable``.
        """
        self._embedded: ServerThread | None = None
        self.address = address or ""
        """Where the registry is; empty for the default."""
        if embedded:
            if address is not None:
                raise Invalid(
                    "address: an embedded registry has an address of its own: leave it out, or "
                    "leave out embedded",
                    field="address",
                )
            self._embedded = _start_embedded()
            self.address = self._embedded.server.native_address
            atexit.register(self.close)
        # What an embedded registry knows ends with it: nothing of it is worth keeping on disk.
        self._client = connect(
            self.address or None, timeout=timeout, cache_dir=None if embedded else "auto"
        ).blocking()
        self._views: dict[tuple[str, str], BlockingService] = {}
        self._registered: dict[tuple[str, str], BlockingRegistration] = {}
        self._lock = threading.Lock()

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
        """Say that ``url`` provides the service, and keep saying so until ``deregister``.

        It is forgotten when this process ends, however it ends.  Saying it twice changes nothing.
        While the registry is away, it is said as soon as it can be; with ``wait``, that raises
        ``Unavailable`` after so many seconds.
        """
        scheme, host, port, path = _taken_apart(url)
        with self._lock:
            if (name, url) in self._registered:
                return
        registration = self._client.register(
            name,
            host=host,
            port=port,
            weight=weight,
            zone=zone,
            version=version,
            tags=tags,
            meta={**(meta or {}), SCHEME: scheme, **({PATH: path} if path else {})},
            checks=checks,
            wait=wait,
        )
        with self._lock:
            twin = self._registered.setdefault((name, url), registration)
        if twin is not registration:  # two threads at once
            registration.deregister()

    def deregister(self, name: str, url: str) -> None:
        """Say that ``url`` no longer provides the service, whoever registered it."""
        wanted = _taken_apart(url)
        with self._lock:
            registration = self._registered.pop((name, url), None)
        if registration is not None:
            registration.leave()
            return
        for instance in self._client.resolve(name, health="any").instances:
            if _taken_apart(url_of(instance)) == wanted:
                with suppress(UnknownInstance, UnknownService):  # it went by itself meanwhile
                    self._client.deregister(name, instance.id)

    def get_service(self, name: str, policy: PolicyName = DEFAULT_POLICY) -> str | None:
        """Choose one of the URLs that provide the service, or None if there is none.

        ``policy``: ``least_response_time``, ``random``, ``round_robin`` or ``weighted``.
        """
        try:
            return url_of(self._view(name, policy).pick())
        except NoInstance:
            return None

    def get_services(self, name: str) -> list[str]:
        """List the URLs that provide the service and may be called now."""
        return list(dict.fromkeys(map(url_of, self._view(name).instances)))

    def _view(self, name: str, policy: PolicyName = DEFAULT_POLICY) -> BlockingService:
        """Give the live view of a service that the answers come from."""
        with self._lock:
            view = self._views.get((name, policy))
            if view is None:
                view = self._views[name, policy] = self._client.service(name, policy)
        return view

    def close(self) -> None:
        """Deregister what this object registered, and disconnect.  Closing twice does nothing."""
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
    """One provider of a service, known to the registry from ``start`` to ``stop``."""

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
        """Provide the service ``name`` at ``url``; without a registry, at the default one."""
        validate_service(name)
        _taken_apart(url)
        self.name = name
        self.url = url
        self._given = registry
        self._registry: ServiceRegistry | None = None
        self._details: dict[str, Any] = {
            "weight": weight,
            "zone": zone,
            "version": version,
            "tags": tags,
            "meta": meta,
            "checks": checks,
        }

    def start(self, *, wait: float | None = None) -> Self:
        """Register, and stay registered until ``stop`` or the end of this process.

        While the registry is away, that is done as soon as it can be; with ``wait``, that raises
        ``Unavailable`` after so many seconds.
        """
        if self._registry is None:
            registry = self._given or ServiceRegistry()
            try:
                registry.register(self.name, self.url, **self._details, wait=wait)
            except BaseException:
                self._let_go(registry)
                raise
            self._registry = registry
            log.info("%s is provided at %s", self.name, self.url)
        return self

    def stop(self) -> None:
        """Deregister.  Stopping twice does nothing."""
        registry, self._registry = self._registry, None
        if registry is not None:
            try:
                registry.deregister(self.name, self.url)
            finally:
                self._let_go(registry)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _let_go(self, registry: ServiceRegistry) -> None:
        if registry is not self._given:
            registry.close()


class _Http:
    """Two HTTP clients, created on first use: one with keep-alive and one without.

    A server may close an idle connection just as a request is sent on it, and the client cannot
    know whether the request was processed (RFC 9112, section 9.3.1). Only a request that can be
    retried may therefore use keep-alive.
    """

    def __init__(self) -> None:
        self._clients: tuple[httpx2.Client, httpx2.Client] | None = None
        self._lock = threading.Lock()

    def client(self, *, keep_alive: bool) -> "httpx2.Client":
        """Return one of the clients. Both are thread-safe."""
        return self._made()[0 if keep_alive else 1]

    def close(self) -> None:
        """Close all connections.  Closing twice does nothing."""
        with self._lock:
            clients, self._clients = self._clients, None
        for client in clients or ():
            client.close()

    def _made(self) -> "tuple[httpx2.Client, httpx2.Client]":
        import httpx2

        with self._lock:
            if self._clients is None:
                cookies = CookieJar()
                self._clients = (
                    httpx2.Client(cookies=cookies),
                    httpx2.Client(
                        cookies=cookies, limits=httpx2.Limits(max_keepalive_connections=0)
                    ),
                )
            return self._clients


class _Choice(NamedTuple):
    """The provider that ``get_service_url`` last returned for an origin."""

    service: LiveService
    endpoint: Endpoint
    is_ambiguous: bool
    """Whether the origin was also returned for another service."""


class _ProviderCall(SyncCall["httpx2.Response"]):
    """A request that starts at the chosen provider, under the retry rules of the integrations."""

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

        self._library, self._http, self._chosen = httpx2, http, choice.endpoint
        self._method, self._url, self._options = method, url, options
        base = url_of(choice.endpoint.instance).rstrip("/")
        self._suffix = url.removeprefix(base)
        # Another provider is only equivalent if the URL certainly belongs to this service.
        self._may_fail_over = not choice.is_ambiguous and self._suffix[:1] in ("", "/", "?")
        headers = httpx2.Headers(options.get("headers"))
        is_idempotent = _is_replayable(options) and router.may_repeat(method, "", headers)
        super().__init__(
            router, shared_route(choice.service), is_idempotent, method in SAFE_METHODS
        )

    def first(self) -> Endpoint:
        return self._chosen

    def send(self, endpoint: Endpoint, limit_s: float) -> "httpx2.Response":  # noqa: ARG002
        url = self._url
        if endpoint is not self._chosen:
            base = url_of(endpoint.instance)
            url = base.rstrip("/") + self._suffix if self._suffix else base
        client = self._http.client(keep_alive=self.is_idempotent and len(self.tried) == 1)
        return client.request(self._method, url, **self._options)

    def classify(self, error: Exception) -> FailureKind:
        return classify_httpx_error(self._library, error)

    def no_instance(self, why: str) -> Exception:
        return NoInstance(why)

    def _untried(self) -> Endpoint | None:
        return super()._untried() if self._may_fail_over else None


def _is_replayable(options: RequestOptions) -> bool:
    """Return whether the request body can be sent twice, unlike a file or a generator."""
    bodies = options.get("content"), options.get("data")
    return not options.get("files") and all(
        isinstance(body, bytes | str | Mapping | None) for body in bodies
    )


class ServiceConsumer:
    """Finds providers and calls them, preferring those that answer fast."""

    def __init__(
        self,
        name: "str | ServiceRegistry | None" = None,
        registry: ServiceRegistry | None = None,
        *,
        policy: PolicyName = DEFAULT_POLICY,
    ) -> None:
        """Consume the service ``name``, or with a registry alone, whichever is asked for.

        Without a registry it asks the default one.
        """
        if isinstance(name, ServiceRegistry):
            name, registry = None, name
        if name is not None:
            validate_service(name)
        validate_policy(policy)
        self.name = name
        self._given = registry
        self._registry = registry or ServiceRegistry()
        self._policy: PolicyName = policy
        self._chosen: dict[str, _Choice] = {}
        # A blocking hedge would abort a slow request before the timeout that the user has set.
        self._router = router_of(Balancer(hedge=math.inf))
        self._http = _Http()
        self._lock = threading.Lock()

    def get_service_url(
        self, name: "str | ServiceRegistry | None" = None, registry: ServiceRegistry | None = None
    ) -> str:
        """Choose one of the URLs that provide the service, by default this consumer's.

        ``registry`` is asked instead of this consumer's own.  Raises ``NoInstance``, which says
        why, if there is none that may be called; ``Unavailable`` if no registry can be reached and
        nothing is known from before.
        """
        if isinstance(name, ServiceRegistry):
            name, registry = None, name
        name = name or self.name
        if name is None:
            raise Invalid(
                "name: say which service, here or once and for all: ServiceConsumer('orders')",
                field="name",
            )
        view = (registry or self._registry)._view(name, self._policy)  # pyright: ignore[reportPrivateUsage]
        service = live_service_of(view)
        endpoint = service.pool.pick()
        url = url_of(endpoint.instance)
        with self._lock:
            last = self._chosen.pop(_origin(url), None)
            is_ambiguous = last is not None and (
                last.is_ambiguous or last.service.name != service.name
            )
            self._chosen[_origin(url)] = _Choice(service, endpoint, is_ambiguous)
            if len(self._chosen) > CHOSEN_MAX:
                del self._chosen[next(iter(self._chosen))]
        return url

    def start(self) -> "httpx2.Response":
        """Find a provider of this consumer's service, and call it."""
        url = self.get_service_url()
        response = self.call_service(url)
        log.info("%s at %s answered %d", self.name, url, response.status_code)
        return response

    def call_service(
        self, url: str, method: str = "GET", **options: Unpack[RequestOptions]
    ) -> "httpx2.Response":
        """Send an HTTP request to a provider, and record the result for load balancing.

        If the provider is unreachable, the request goes to another provider of the service. An
        idempotent request is also retried after a broken connection, a timeout, or a status of
        500, 502, 503 or 504.

        Args:
            url: A URL from ``get_service_url``, optionally with a path or query appended. A URL
                on any other server is requested once.
            method: The HTTP method.
            **options: Arguments for ``httpx2.Client.request``, such as ``json`` or ``timeout``.

        Returns:
            The response of the last attempt, whatever its status.

        Raises:
            httpx2.HTTPError: The last attempt got no response.
        """
        choice = self._chosen.get(_origin(url))
        if choice is None:
            return self._http.client(keep_alive=False).request(method, url, **options)
        return _ProviderCall(self._router, self._http, choice, method.upper(), url, options).run()

    def close(self) -> None:
        """Close the connections to the providers.  Closing twice does nothing."""
        self._http.close()
        if self._given is None:
            self._registry.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def url_of(instance: Instance) -> str:
    """Put an instance's URL together; http, if its provider said nothing else."""
    scheme = instance.meta.get(SCHEME, "http")
    port = "" if PORTS.get(scheme) == instance.port else f":{instance.port}"
    return f"{scheme}://{url_host(instance.host)}{port}{instance.meta.get(PATH, '')}"


def _taken_apart(url: str) -> tuple[str, str, int, str]:
    """Take scheme, host, port and path from a URL, or raise ``Invalid``."""
    try:
        parts = urlsplit(url)
        port = parts.port or PORTS.get(parts.scheme)
    except ValueError as error:
        raise _invalid(url, str(error)) from error
    if not parts.scheme or not parts.hostname:
        raise _invalid(url, "it has no scheme or no host")
    if port is None:
        raise _invalid(url, f"{parts.scheme} has no port of its own")
    if parts.username is not None or parts.query or parts.fragment:
        raise _invalid(url, "a user, a query or a fragment is not part of where a service is")
    validate_host(parts.hostname)
    return parts.scheme, parts.hostname, port, parts.path


def _invalid(url: str, what: str) -> Invalid:
    return Invalid(f"url: {url!r}: {what}: write it as 'http://host:port/path'", field="url")


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}"


def _start_embedded() -> "ServerThread":
    require_server()
    from waypost._server.app import ServerThread
    from waypost._server.config import ServerConfig

    return ServerThread(ServerConfig(native_port=0, http_port=None)).start()
