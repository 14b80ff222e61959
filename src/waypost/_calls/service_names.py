"""The rules that decide which URLs name a service. Every adapter uses them.

- The case of a host and a trailing dot make no difference.
- A scheme's default port is the same as no port (RFC 9110, section 4.2.3).
- A service's DNS name under ".waypost", or a host in ``services``, is a service with any port.
- A name under ".consul" may belong to a real Consul, so it follows the rules of a short name.
- A short name with another port, such as ``db:8080``, usually is a real host. It is a service only
  if DNS does not know the name and an instance has that port. SDKs such as Elasticsearch's require
  such URLs, and nginx writes them in its redirects.

A route is the state that the calls to one service share. A candidate is a service and a tag that a
host may refer to. A host can have several, because its first label may be a tag or a part of the
name. To look is to wait for the registry to load a service.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from waypost._calls import any_loop
from waypost._calls.route import LOOKUP_LASTS_S, Route, is_machine
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._os.client_thread import client_loop_of
from waypost._protocol.calls.service_hosts import DOMAINS, Candidate, parse_service_host
from waypost.errors import Unavailable

SUFFIX: Final = ".waypost"
LITERAL: Final = "/"
"""The suffix that turns any service name into a host for ``find``. No URL has such a host."""
DEFAULT_PORTS: Final = {"http": 80, "https": 443, "ws": 80, "wss": 443}
_SHORT_NAME: Final = re.compile(r"(?!localhost$|\d+$)[a-z0-9_-]{1,63}|.+\.consul")
_MAY_NAME_SITE: Final = re.compile(r"(?:[a-z0-9_-]{1,63}\.){1,2}(?![a-z]{2,3}$|\d+$)([a-z0-9-]+)")
"""Matches hosts that may end in a site name, such as ``orders.b`` or ``add.rpc.west``.

Suffixes of two or three letters are excluded, because they may be top-level domains. Otherwise,
with a site named ``eu``, a service named ``europa`` could hijack the calls to ``europa.eu``.
"""
_SITE_NAMES_WAIT_S: Final = 2.0
"""How long the first call waits for the registry to send the names of its linked sites.

The wait is short because the call may be for an external host that does not need the registry.
"""
_ORDINARY_MAX: Final = 1_024
"""The number of cached ordinary hosts at which the cache is cleared, to bound memory use."""

_Lookup = Route | Callable[[], Route | None] | None
"""The result of ``ServiceNames.find``, or a blocking function that returns it."""


def host_header(host: str, port: int | None, scheme: str) -> str:
    """Return the ``Host`` header that a client library would send for a URL."""
    return host if port is None or port == DEFAULT_PORTS.get(scheme) else f"{host}:{port}"


def candidates_of(host: str, only_site: str = "") -> list[Candidate]:
    """Return the services that a lowercase host may refer to, in order of precedence.

    A registry without linked sites accepts no site suffix, so ``only_site`` is omitted.
    """
    labels, _, domain = host.rpartition(".")
    if not labels or domain not in DOMAINS:
        return [Candidate(host.removesuffix(LITERAL))]

    candidates, site = parse_service_host(labels)
    suffix = "" if site in ("", only_site) else f".{site}"
    return [Candidate(name + suffix, tag) for name, tag in candidates]


class ServiceNames(ABC):
    """Maps the hosts of URLs to routes."""

    def __init__(self, services: Collection[str] | None) -> None:
        self._services = None if services is None else {name.lower() for name in services}
        self.routes: dict[str, Route] = {}
        """The routes by "host" or "host:port", for services that have had at least one instance."""
        self._ordinary_until_s: dict[str, float] = {}
        """For each "host:port" that is not a service, the time at which to check again."""

    @abstractmethod
    def route_to(self, name: str, tag: str = "") -> Route: ...

    @abstractmethod
    def _client(self) -> ConsumerCore: ...

    def find(self, host: str, port: int | None = None, scheme: str = "http") -> Route | None:
        """Return the route for the parts of a URL, or None if the URL does not name a service.

        This method blocks until the registry has responded if it is the first call for a host, or
        the first after a pause of the process.
        """
        route = self.routes.get(host) if port is None else None
        if route is None:
            lookup = self._find_cached(host, port, scheme)
            route = lookup() if callable(lookup) else lookup

        if route is not None and route.service.must_catch_up():
            route.service.catch_up_blocking()
        return route

    async def find_async(
        self, host: str, port: int | None = None, scheme: str = "http"
    ) -> Route | None:
        """Return the route for a URL like ``find``, but without blocking the event loop."""
        route = self.routes.get(host) if port is None else None
        if route is None:
            lookup = self._find_cached(host, port, scheme)
            route = await any_loop.to_thread(lookup) if callable(lookup) else lookup

        if route is not None and route.service.must_catch_up():
            await route.catch_up()
        return route

    def _find_cached(self, host: str, port: int | None, scheme: str) -> _Lookup:
        """Return the result of ``find`` if it is known, or else a blocking function to get it."""
        host = host.lower().removesuffix(".")
        has_other_port = port != DEFAULT_PORTS.get(scheme)
        if port is not None and has_other_port and not self._is_explicit(host):
            return self._find_cached_with_port(host, port)

        if route := self.routes.get(host):
            return route
        if self._is_explicit(host) or self._is_short_name(host):
            return self._find_by_name(host)
        if self._may_name_site(host):
            return partial(self._find_at_site, host)
        return None

    def _find_cached_with_port(self, host: str, port: int) -> _Lookup:
        """Do the work of ``_find_cached`` for a host with a port other than the default."""
        if not self._is_short_name(host):
            return None

        key = f"{host}:{port}"
        if monotonic() < self._ordinary_until_s.get(key, 0):
            return None
        return self.routes.get(key) or partial(self._find_by_port, host, port)

    def _find_by_name(self, host: str) -> _Lookup:
        """Return the route of a host's first candidate, or a function that must look first."""
        candidates = self.candidates(host)
        if not candidates:
            return None

        route = self.route_to(*candidates[0])
        may_be_other_candidate = len(candidates) > 1 and not route.service.records
        if _must_look(route) or may_be_other_candidate:
            return partial(self._look, host, route, candidates)
        return self._decide(host, route)

    def _is_short_name(self, host: str) -> bool:
        """Return True if the host may be a service, although the user has not listed it."""
        return self._services is None and _SHORT_NAME.fullmatch(host) is not None

    def candidates(self, host: str) -> list[Candidate]:
        """Return ``candidates_of`` a host. The first connection can change the result."""
        return candidates_of(host, self._client().cache.names.only_site)

    def _is_explicit(self, host: str) -> bool:
        """Return True if the host can only be a service name."""
        return host.endswith((SUFFIX, LITERAL)) or host in (self._services or ())

    def _look(self, host: str, route: Route, assumed: list[Candidate]) -> Route | None:
        """Load a host's first candidate, and the others if it has no instance. This blocks."""
        if _must_look(route):
            route.look("" if self._is_explicit(host) else host)

        candidates = self.candidates(host)
        if candidates != assumed:  # The first connection has changed them.
            return self._look(host, self.route_to(*candidates[0]), candidates)

        if route.service.records or route.has_had_instances or len(candidates) <= 1:
            return self._decide(host, route)
        return self._decide(host, self._likeliest_route(route, candidates[1:]))

    def _likeliest_route(self, first: Route, other_candidates: list[Candidate]) -> Route:
        """Choose among the services that a host may refer to, and mark the others as guesses."""
        routes = [first]
        for candidate in other_candidates:
            route = self.route_to(*candidate)
            routes.append(route)
            if _must_look(route):
                route.look("")
            if route.service.records:
                break

        # Without any instance, the first label is taken for a tag, as in a file's upstreams. That
        # route comes first here, so that it wins a tie.
        with_tag = routes[1]
        chosen = max((with_tag, *routes), key=_likelihood)
        for route in routes:
            _set_guess(route, is_guess=route is not chosen)
        return chosen

    def _find_by_port(self, host: str, port: int) -> Route | None:
        """Return the route for a short name with a port, such as ``search:9200``. This blocks."""
        key = f"{host}:{port}"
        route = self.routes.get(host)
        # Query DNS before the registry, so that calls to real hosts never depend on the registry.
        is_host = (route is None or _has_port(route, port)) and is_machine(host)
        assumed = [] if is_host else self.candidates(host)  # A real host has no candidates.

        for candidate in assumed:
            route = self.route_to(*candidate)
            if _must_look(route) and route.error is None:
                route.look(host)
            if self.candidates(host) != assumed:  # The first connection has changed them.
                return self._find_by_port(host, port)
            if _has_port(route, port):
                return self._decide(key, route)

        # The URL names no service. For a real host that is final, and any other is checked again.
        if len(self._ordinary_until_s) >= _ORDINARY_MAX:
            self._ordinary_until_s.clear()
        self._ordinary_until_s[key] = inf if is_host else monotonic() + LOOKUP_LASTS_S
        return None

    def _may_name_site(self, host: str) -> bool:
        """Return True if a host's last label is a linked site, or that cannot be ruled out yet."""
        match = _MAY_NAME_SITE.fullmatch(host) if self._services is None else None
        if match is None:
            return False

        client = self._client()
        site = match[1]
        known_sites = client.site_names
        return known_sites is None or site in known_sites or client.is_only_cached(host)

    def _find_at_site(self, host: str) -> Route | None:
        """Return the route for a host such as ``orders.west``, whose last label is a site name.

        Return None if the site is unknown, or if DNS resolves the host to a real machine. This
        method blocks.
        """
        client = self._client()
        if client.site_names is None and not client.is_only_cached(host):
            client_loop_of(client).wait(client.learn_site_names(_SITE_NAMES_WAIT_S))
        if not self._may_name_site(host) or is_machine(host):
            return None

        route = self.route_to(host)
        if _must_look(route):
            route.look("")
        return self._decide(host, route)

    def _decide(self, host: str, route: Route) -> Route | None:
        """Return the route unless the host is a real machine. Cache it once it has instances."""
        if route.service.records or route.has_had_instances:
            route.has_had_instances = True
            _set_guess(route, is_guess=False)
            self.routes[host] = route
            if route.service.is_released:  # The client thread has just released the service.
                self.routes.pop(host, None)
            return route
        return None if route.is_host and not self._is_explicit(host) else route


def _likelihood(route: Route) -> tuple[bool, bool]:
    """Prefer a route that has instances, and then one whose instances only lack the tag."""
    return bool(route.service.records), bool(route.service.live_view.view.records)


def _set_guess(route: Route, *, is_guess: bool) -> None:
    view = route.service.live_view
    if view.is_guess != is_guess:
        with suppress(Unavailable):  # The client may be closed.
            client_loop_of(route.service).soon(partial(view.set_guess, is_guess))


def _must_look(route: Route) -> bool:
    """Return True if a service has no instances, and its previous lookup has expired."""
    return not route.service.records and monotonic() >= route.looks_again_s


def _has_port(route: Route, port: int) -> bool:
    return any(
        port in (record.instance.port, *record.instance.ports.values())
        for record in route.service.records
    )
