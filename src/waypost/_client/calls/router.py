"""Decides which URLs name a service, and finds their routes. Every adapter uses these rules.

The host of a URL is either a service, or an ordinary host that is called without Waypost.

- A name under ".waypost", or one of the ``services`` that the user has listed, is always a service,
  with any port.
- A *short name* is a host without a dot, such as ``orders``. It is a service, unless it has no
  instances and DNS knows it. A name under ".consul" may belong to a real Consul, so it counts as a
  short name too.
- A short name with another port, such as ``db:8080``, usually is an ordinary host. It is a service
  only if DNS does not know the name and an instance has that port. SDKs such as Elasticsearch's
  require such URLs, and nginx writes them in its redirects.
- A host that ends in the name of a linked site, such as ``orders.west``, is a service at that site,
  unless DNS knows it.

The case of a host and a trailing dot make no difference, and a scheme's default port is the same as
no port (RFC 9110, section 4.2.3).

A host may refer to several candidates, each a service and a tag. For example,
``v2.orders.service.consul`` has two: the service "v2.orders", and "orders" with the tag "v2".
"""

import os
import re
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.os.client_thread import ForkSafeClient, client_loop_of
from waypost._base.os.concealed import conceal
from waypost._base.os.forks import after_fork
from waypost._base.os.threads import OsLock
from waypost._base.protocol.calls.call_settings import CallSettings, PolicyName
from waypost._base.protocol.calls.service_hosts import DOMAINS, Candidate, parse_service_host
from waypost._client.calls import any_loop
from waypost._client.calls.route import LOOKUP_LASTS_S, Route, resolves_in_dns
from waypost._client.calls.settings import EffectiveSettings
from waypost._client.consumer.consumer_core import ConsumerCore, open_consumer
from waypost._client.consumer.service import LiveService
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NAMESPACE_VARIABLE
from waypost.errors import Unavailable
lazy from waypost._client.blocking import BlockingRegistry, current_core
lazy from waypost._client.registry import Registry

SUFFIX: Final = ".waypost"

# A suffix that makes `find` use the rest of a host as a service name, without parsing it. The gRPC
# channels append it to a name that is known to be a service. No URL's host has a slash.
LITERAL: Final = "/"

DEFAULT_PORTS: Final = {"http": 80, "https": 443, "ws": 80, "wss": 443}

# Matches a single label other than "localhost" or a number, and any name under ".consul".
_SHORT_NAME: Final = re.compile(r"(?!localhost$|\d+$)[a-z0-9_-]{1,63}|.+\.consul")

# Matches hosts that may end in a site name, such as `orders.b` or `add.rpc.west`. Suffixes of two
# or three letters are excluded, because they may be top-level domains. Otherwise, with a site named
# `eu`, a service named `europa` could hijack the calls to `europa.eu`.
_MAY_NAME_SITE: Final = re.compile(r"(?:[a-z0-9_-]{1,63}\.){1,2}(?![a-z]{2,3}$|\d+$)([a-z0-9-]+)")

# The number of cached ordinary hosts at which the cache is cleared, to bound memory use.
_ORDINARY_MAX: Final = 1_024

# The number of different settings at which their cache is cleared, to bound memory use.
_SETTINGS_MAX: Final = 256

# The part of a lookup that waits for the registry or DNS. `find_async` runs it in a thread.
_BlockingLookup = Callable[[], Route | None]
# A service's route, None for an ordinary host, or the blocking lookup that decides which it is.
_Lookup = Route | _BlockingLookup | None


def host_header(host: str, port: int | None, scheme: str) -> str:
    """Return the ``Host`` header that a client library would send for a URL."""
    return host if port is None or port == DEFAULT_PORTS.get(scheme) else f"{host}:{port}"


def candidates_of(host: str, only_site: str = "") -> list[Candidate]:
    """Return the services that a lowercase host may refer to, in order of precedence.

    A site in the host becomes a suffix of the service name, as in "orders.west". A registry without
    linked sites accepts no such suffix. For such a registry, pass the name of its own site as
    ``only_site``, and that name is left out of the results.
    """
    labels, _, domain = host.rpartition(".")
    if not labels or domain not in DOMAINS:
        return [Candidate(host.removesuffix(LITERAL))]

    candidates, site = parse_service_host(labels)
    suffix = "" if site in ("", only_site) else f".{site}"
    return [Candidate(name + suffix, tag) for name, tag in candidates]


class CallRouter:
    """Maps the hosts of URLs to routes, for one ``Balancer``.

    ``find`` first calls ``_find_cached``, which never blocks. If the answer is not known yet, that
    method returns one of these blocking lookups, which ``find`` then runs:

    ======================  ===================  ======================
    Kind of host            Example              Lookup
    ======================  ===================  ======================
    Always a service        ``orders.waypost``   ``_look_up_by_name``
    Short name              ``orders``           ``_look_up_by_name``
    Short name with a port  ``search:9200``      ``_look_up_with_port``
    Name with a site        ``orders.west``      ``_look_up_at_site``
    Any other               ``api.example.com``  None (ordinary host)
    ======================  ===================  ======================
    """

    def __init__(
        self,
        registry: str | Registry | BlockingRegistry | None,
        *,
        overrides: dict[str, Any],
        services: Collection[str] | None,
        pool_options: dict[str, Any],
    ) -> None:
        """Store the validated arguments of a ``Balancer``.

        ``overrides`` has the call settings, which replace those of a service. ``pool_options`` has
        the keyword arguments for ``ConsumerCore.service``, which filter and balance the instances.
        The policy is in both, because it is a call setting that the pool applies.
        """
        self._services = None if services is None else {name.lower() for name in services}

        # The routes by "host" or "host:port", for services that have had at least one instance.
        self.routes: dict[str, Route] = {}

        # For each "host:port" that is not a service, the time at which to check again.
        self._ordinary_until_s: dict[str, float] = {}

        self.overrides = overrides
        # The combined settings for each set of settings that a service has declared.
        self._settings: dict[CallSettings, EffectiveSettings] = {}

        self._registry = registry
        self._pool_options = pool_options
        _shared.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the results of lookups out of a pickle or a copy."""
        return {**self.__dict__, "routes": {}, "_ordinary_until_s": {}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _shared.add(self)

    def with_default_policy(self, policy: PolicyName) -> CallRouter:
        """Return a router that uses this policy unless the service or the balancer sets one."""
        pool_options = self._pool_options | {"default_policy": policy}
        return CallRouter(
            self._registry,
            overrides=self.overrides,
            services=self._services,
            pool_options=pool_options,
        )

    def settings_for(self, service: LiveService) -> EffectiveSettings:
        declared = service.live_view.calls
        settings = self._settings.get(declared)
        if settings is None:
            if len(self._settings) >= _SETTINGS_MAX:
                self._settings.clear()
            settings = EffectiveSettings(self.overrides, declared)
            self._settings[declared] = settings
        return settings

    def route_to(self, name: str, tag: str = "") -> Route:
        """Return the route to a service, without waiting for its instances to load."""
        client = self._client()
        # The client regularly releases the services that nobody calls. Drop their routes then.
        client.on_sweep.add(_shared.drop_released)
        pool_options = self._pool_options.copy()
        if tag:
            pool_options["tags"] = (*pool_options["tags"], tag)
        return _shared.route(client.service(name, **pool_options))

    def _client(self) -> ConsumerCore:
        registry = self._registry
        if registry is None or isinstance(registry, str):
            address = registry or conceal(os.environ.get(ADDRESS_VARIABLE, ""))
            return _shared.client(address).get()

        return current_core(registry)

    def find(self, host: str, port: int | None = None, scheme: str = "http") -> Route | None:
        """Return the route for the parts of a URL, or None if the URL does not name a service.

        This method blocks until the registry has responded if it is the first call for a host, or
        the first after a pause of the process.
        """
        route = self.routes.get(host) if port is None else None
        if route is None:
            lookup = self._find_cached(host, port, scheme)
            route = lookup() if callable(lookup) else lookup

        if route is not None and route.service.freshness.must_catch_up():
            route.service.freshness.catch_up_blocking()
        return route

    async def find_async(
        self, host: str, port: int | None = None, scheme: str = "http"
    ) -> Route | None:
        route = self.routes.get(host) if port is None else None
        if route is None:
            lookup = self._find_cached(host, port, scheme)
            route = await any_loop.to_thread(lookup) if callable(lookup) else lookup

        if route is not None and route.service.freshness.must_catch_up():
            await route.catch_up()
        return route

    # Lookups that do not block

    def has_served(self, host: str, port: int | None, scheme: str) -> bool:
        """Return True if a host that has just responded is a service, for any router."""
        host = host.lower().removesuffix(".")
        if host.endswith(SUFFIX) or isinstance(self._find_cached(host, port, scheme), Route):
            return True

        has_other_port = port not in (None, DEFAULT_PORTS.get(scheme))
        return _shared.has_route(f"{host}:{port}" if has_other_port else host)

    def _find_cached(self, host: str, port: int | None, scheme: str) -> _Lookup:
        """Return the result of ``find`` if it is known, or else a blocking function to get it."""
        host = host.lower().removesuffix(".")
        has_other_port = port != DEFAULT_PORTS.get(scheme)
        if port is not None and has_other_port and not self._is_always_service(host):
            return self._find_cached_with_port(host, port)

        if route := self.routes.get(host):
            return route
        if self._is_always_service(host) or self._is_short_name(host):
            return self._find_cached_by_name(host)
        if self._may_name_site(host):
            return partial(self._look_up_at_site, host)
        return None

    def _find_cached_with_port(self, host: str, port: int) -> _Lookup:
        if not self._is_short_name(host):
            return None

        key = f"{host}:{port}"
        if monotonic() < self._ordinary_until_s.get(key, 0):
            return None
        return self.routes.get(key) or partial(self._look_up_with_port, host, port)

    def _find_cached_by_name(self, host: str) -> _Lookup:
        candidates = self.candidates(host)
        if not candidates:
            return None

        route = self.route_to(*candidates[0])
        may_be_other_candidate = len(candidates) > 1 and not route.service.records
        if _needs_loading(route) or may_be_other_candidate:
            return partial(self._look_up_by_name, host, route, candidates)
        return self._route_if_service(host, route)

    # The kinds of hosts

    def _is_short_name(self, host: str) -> bool:
        """Return True for a short name, unless the user has listed the services explicitly."""
        return self._services is None and _SHORT_NAME.fullmatch(host) is not None

    def candidates(self, host: str) -> list[Candidate]:
        """Return the services that a host may refer to.

        The result depends on the registry's site name, which the client learns when it connects.
        A lookup that makes the first connection must therefore check the candidates again.
        """
        return candidates_of(host, self._client().cache.names.only_site)

    def _is_always_service(self, host: str) -> bool:
        return host.endswith((SUFFIX, LITERAL)) or host in (self._services or ())

    def _may_name_site(self, host: str) -> bool:
        """Return True if a host's last label is a linked site, or that cannot be ruled out yet."""
        match = _MAY_NAME_SITE.fullmatch(host) if self._services is None else None
        if match is None:
            return False

        client = self._client()
        site = match[1]
        known_sites = client.site_names
        if known_sites is None or site in known_sites:
            return True
        # A client that has never reached the registry may still have the service in its disk cache.
        return client.is_only_cached(host)

    # Lookups that may block

    def _look_up_by_name(self, host: str, route: Route, assumed: list[Candidate]) -> Route | None:
        """Load ``route``, which is the first ``assumed`` candidate, and the others if necessary."""
        if _needs_loading(route):
            may_be_ordinary = not self._is_always_service(host)
            route.load(dns_name=host if may_be_ordinary else None)  # This sets ``is_in_dns``.

        candidates = self.candidates(host)
        if candidates != assumed:  # The first connection has changed them, so start again.
            return self._look_up_by_name(host, self.route_to(*candidates[0]), candidates)

        if len(candidates) > 1 and not _is_proven_service(route):
            route = self._look_up_other_candidates(route, candidates[1:])
        return self._route_if_service(host, route)

    def _look_up_other_candidates(self, first: Route, others: list[Candidate]) -> Route:
        """Load further candidates until one has instances, and return the likeliest route."""
        loaded: list[Route] = []
        for candidate in others:
            route = self.route_to(*candidate)
            loaded.append(route)
            if _needs_loading(route):
                route.load()
            if route.service.records:
                break

        # Choose the second candidate, such as "orders" with the tag "v2" for "v2.orders", unless
        # another one is more likely.
        chosen, *later = loaded
        for route in (first, *later):
            if _likelihood(route) > _likelihood(chosen):
                chosen = route

        for route in (first, *loaded):
            _set_guess(route, is_guess=route is not chosen)
        return chosen

    def _look_up_with_port(self, host: str, port: int) -> Route | None:
        """Return the route for a short name with a port, such as ``search:9200``, or None."""
        key = f"{host}:{port}"

        # Query DNS before the registry, so that ordinary hosts never depend on the registry. Skip
        # DNS if the name is a known service that lacks the port, which rules the service out.
        known_route = self.routes.get(host)
        needs_dns = known_route is None or _has_port(known_route, port)
        if needs_dns and resolves_in_dns(host):
            self._remember_ordinary(key, until_s=inf)
            return None

        candidates = self.candidates(host)
        for candidate in candidates:
            route = self.route_to(*candidate)
            if _needs_loading(route) and route.error is None:
                route.load(dns_name=host)
            if self.candidates(host) != candidates:  # The first connection has changed them.
                return self._look_up_with_port(host, port)
            if _has_port(route, port):
                return self._route_if_service(key, route)

        # An instance with this port may register later, so the result expires.
        self._remember_ordinary(key, until_s=monotonic() + LOOKUP_LASTS_S)
        return None

    def _look_up_at_site(self, host: str) -> Route | None:
        """Return the route for a host such as ``orders.west``, whose last label is a site name.

        Return None if the site is unknown, or if DNS knows the host.
        """
        client = self._client()
        if client.site_names is None and not client.is_only_cached(host):
            client_loop_of(client).wait(client.learn_site_names())
        # Check the host again, because the names of the sites may have arrived in the meantime.
        if not self._may_name_site(host) or resolves_in_dns(host):
            return None

        route = self.route_to(host)
        if _needs_loading(route):
            route.load()
        return self._route_if_service(host, route)

    # Deciding and caching the result

    def _route_if_service(self, key: str, route: Route) -> Route | None:
        """Return a loaded route, or None if ``key`` ("host" or "host:port") is an ordinary host."""
        if _is_proven_service(route):
            self._remember_service(key, route)
            return route

        # Without instances, the name is still taken for a service unless DNS knows it.
        is_ordinary = route.is_in_dns and not self._is_always_service(key)
        return None if is_ordinary else route

    def _remember_ordinary(self, key: str, until_s: float) -> None:
        if len(self._ordinary_until_s) >= _ORDINARY_MAX:
            self._ordinary_until_s.clear()
        self._ordinary_until_s[key] = until_s

    def _remember_service(self, key: str, route: Route) -> None:
        route.has_had_instances = True
        _set_guess(route, is_guess=False)

        # The client thread releases an unused service, and then removes its routes. Check for that
        # only after adding the route, or a release between the two steps would leave it behind.
        self.routes[key] = route
        if route.service.is_released:
            self.routes.pop(key, None)


def _is_proven_service(route: Route) -> bool:
    """Return True if a name has or has had instances, which proves that it is a service."""
    return bool(route.service.records) or route.has_had_instances


def _likelihood(route: Route) -> tuple[bool, bool]:
    """Prefer a route that has instances, and then one whose instances only lack the tag."""
    has_matching_instances = bool(route.service.records)
    has_instances_with_any_tags = bool(route.service.live_view.view.records)
    return has_matching_instances, has_instances_with_any_tags


def _set_guess(route: Route, *, is_guess: bool) -> None:
    """Mark a service as a guess, which was loaded as a candidate for a host but was not chosen.

    The registry does not list this process as a consumer of such a service.
    """
    view = route.service.live_view
    if view.is_guess != is_guess:
        with suppress(Unavailable):  # The client may be closed.
            client_loop_of(route.service).soon(partial(view.set_guess, is_guess))


def _needs_loading(route: Route) -> bool:
    return not route.service.records and monotonic() >= route.next_lookup_at_s


def _has_port(route: Route, port: int) -> bool:
    return any(
        port in (record.instance.port, *record.instance.ports.values())
        for record in route.service.records
    )


class _SharedClients:
    """The registry clients and routes that all HTTP clients in this process share.

    Without sharing, every short-lived HTTP client would open a separate connection to the registry.
    """

    def __init__(self) -> None:
        self._routers: weakref.WeakSet[CallRouter] = weakref.WeakSet()
        self.forget()

    def forget(self) -> None:
        """Drop all clients and routes without closing them, as a child must after a fork."""
        self._lock = OsLock()
        self._clients: dict[tuple[str, str], ForkSafeClient[ConsumerCore]] = {}
        self._routes: dict[LiveService, Route] = {}
        for router in list(self._routers):
            router.routes.clear()

    def add(self, router: CallRouter) -> None:
        with self._lock:
            self._routers.add(router)

    def has_route(self, key: str) -> bool:
        with self._lock:
            return any(key in router.routes for router in self._routers)

    def drop_released(self) -> None:
        """Remove the routes to the services that a client has released, and no longer watches.

        The next call to such a service finds no route, and so watches the service again.
        """
        with self._lock:
            self._routes = {
                service: route for service, route in self._routes.items() if not service.is_released
            }
            for router in self._routers:
                for host, route in router.routes.copy().items():
                    if route.service.is_released:
                        router.routes.pop(host, None)

    def client(self, address: str) -> ForkSafeClient[ConsumerCore]:
        """Return the client for an address and the current namespace, which may be a new one."""
        key = address, os.environ.get(NAMESPACE_VARIABLE, "")
        with self._lock:
            if key not in self._clients:
                options = connect_options(address)
                self._clients[key] = ForkSafeClient(partial(open_consumer, options))
            return self._clients[key]

    def route(self, service: LiveService) -> Route:
        """Return a service's route. Creating one also drops the routes that are out of use."""
        with self._lock:
            if service not in self._routes:
                self._routes = {
                    watched: route
                    for watched, route in self._routes.items()
                    if not (watched.is_closed or watched.is_released)
                }
                self._routes[service] = Route(service)
            return self._routes[service]

    def close(self) -> None:
        """Close the shared registry clients.

        The next request creates a new client from the current value of ``$WAYPOST``.
        """
        clients = self._clients
        self.forget()
        for client in clients.values():
            client.close()


_shared: Final = _SharedClients()
shared_route: Final = _shared.route
close_shared_clients: Final = _shared.close
after_fork(_shared.forget)
