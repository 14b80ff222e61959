"""The rules that decide which URLs name a service. Every adapter uses them.

- The case of a host and a trailing dot make no difference.
- A scheme's default port is the same as no port (RFC 9110, section 4.2.3).
- A service's DNS name under ".waypost", or a host in ``services``, is a service with any port.
- A name under ".consul" may belong to a real Consul, so it follows the rules of a short name.
- A short name with another port, such as ``db:8080``, usually is a real host. It is a service only
  if DNS does not know the name and an instance has that port. SDKs such as Elasticsearch's require
  such URLs, and nginx writes them in its redirects.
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
        if port is not None or (route := self.routes.get(host)) is None:
            lookup = self._find_cached(host, port, scheme)
            route = lookup() if callable(lookup) else lookup

        if route is not None and route.service.must_catch_up():
            route.service.catch_up_blocking()
        return route

    async def find_async(
        self, host: str, port: int | None = None, scheme: str = "http"
    ) -> Route | None:
        """Return the route for a URL like ``find``, but without blocking the event loop."""
        if port is not None or (route := self.routes.get(host)) is None:
            lookup = self._find_cached(host, port, scheme)
            route = await any_loop.to_thread(lookup) if callable(lookup) else lookup

        if route is not None and route.service.must_catch_up():
            await route.catch_up()
        return route

    def _find_cached(
        self, host: str, port: int | None, scheme: str
    ) -> Route | Callable[[], Route | None] | None:
        """Return the result of ``find`` if it is known, or else a blocking function to get it."""
        host = host.lower().removesuffix(".")
        if port is not None and port != DEFAULT_PORTS.get(scheme) and not self._is_explicit(host):
            if self._services is not None or not _SHORT_NAME.fullmatch(host):
                return None
            if monotonic() < self._ordinary_until_s.get(key := f"{host}:{port}", 0):
                return None
            return self.routes.get(key) or partial(self._find_by_port, host, port)

        if route := self.routes.get(host):
            return route
        if self._is_explicit(host) or (self._services is None and _SHORT_NAME.fullmatch(host)):
            if not (candidates := self.candidates(host)):
                return None
            route = self.route_to(*candidates[0])
            if _must_look(route) or (candidates[1:] and not route.service.records):
                return partial(self._look, host, route, candidates)
            return self._decide(host, route)

        return partial(self._find_at_site, host) if self._may_name_site(host) else None

    def candidates(self, host: str) -> list[Candidate]:
        """Return ``candidates_of`` a host. The first connection can change the result."""
        return candidates_of(host, self._client().cache.names.only_site)

    def _is_explicit(self, host: str) -> bool:
        """Return True if the host can only be a service name."""
        return host.endswith((SUFFIX, LITERAL)) or host in (self._services or ())

    def _look(self, host: str, route: Route, assumed: list[Candidate]) -> Route | None:
        if _must_look(route):
            route.look("" if self._is_explicit(host) else host)
        if (actual := self.candidates(host)) != assumed:
            return self._look(host, self.route_to(*actual[0]), actual)
        if route.service.records or route.has_had_instances or not actual[1:]:
            return self._decide(host, route)

        readings = [route]
        for candidate in actual[1:]:
            readings.append(tagged := self.route_to(*candidate))
            if _must_look(tagged):
                tagged.look("")
            if tagged.service.records:
                break

        # Without any instance, the first label is taken for a tag, as in a file's upstreams.
        chosen = max((readings[1], *readings), key=_likelihood)
        for reading in readings:
            _set_guess(reading, is_guess=reading is not chosen)
        return self._decide(host, chosen)

    def _find_by_port(self, host: str, port: int) -> Route | None:
        """Return the route for a short name with a port, such as ``search:9200``. This blocks."""
        key = f"{host}:{port}"
        route = self.routes.get(host)
        # Query DNS before the registry, so that calls to real hosts never depend on the registry.
        is_host = (route is None or _has_port(route, port)) and is_machine(host)
        assumed = [] if is_host else self.candidates(host)

        for candidate in assumed:
            route = self.route_to(*candidate)
            if _must_look(route) and route.error is None:
                route.look(host)
            if self.candidates(host) != assumed:
                return self._find_by_port(host, port)
            if _has_port(route, port):
                return self._decide(key, route)

        if len(self._ordinary_until_s) >= _ORDINARY_MAX:
            self._ordinary_until_s.clear()
        self._ordinary_until_s[key] = inf if is_host else monotonic() + LOOKUP_LASTS_S
        return None

    def _may_name_site(self, host: str) -> bool:
        match = _MAY_NAME_SITE.fullmatch(host) if self._services is None else None
        if match is None:
            return False

        client = self._client()
        names = client.site_names
        return names is None or match[1] in names or client.is_only_cached(host)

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
        if route.service.records or route.has_had_instances:
            route.has_had_instances = True
            _set_guess(route, is_guess=False)
            self.routes[host] = route
            if route.service.is_released:  # The client thread has just released the service.
                self.routes.pop(host, None)
            return route
        return None if route.is_host and not self._is_explicit(host) else route


def _likelihood(route: Route) -> tuple[bool, bool]:
    """Prefer a reading that has instances, and then one whose instances only lack the tag."""
    return bool(route.service.records), bool(route.service.live_view.view.records)


def _set_guess(route: Route, *, is_guess: bool) -> None:
    if (view := route.service.live_view).is_guess != is_guess:
        with suppress(Unavailable):  # The client may be closed.
            client_loop_of(route.service).soon(partial(view.set_guess, is_guess))


def _must_look(route: Route) -> bool:
    return not route.service.records and monotonic() >= route.looks_again_s


def _has_port(route: Route, port: int) -> bool:
    return any(
        port in (record.instance.port, *record.instance.ports.values())
        for record in route.service.records
    )
