"""Load-balancing settings, and the rules that decide which host names refer to services."""

import asyncio
import os
import re
import threading
import weakref
from collections.abc import Collection, Mapping, Sequence
from fnmatch import translate
from time import monotonic
from typing import Any, Final

from waypost._client.blocking import BlockingRegistry, current_core
from waypost._client.connect import ADDRESS_VARIABLE, connect
from waypost._client.core import ClientCore
from waypost._client.registry import Registry
from waypost._client.service import LiveService
from waypost._client.thread import client_loop_of
from waypost.balance import DEFAULT_POLICY, PolicyName
from waypost.balance.pool import validate_policy
from waypost.errors import Invalid
from waypost.integrations._outbound.route import Route, is_machine

SUFFIX: Final = ".waypost"
SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS", "TRACE"))
IDEMPOTENT_METHODS: Final = SAFE_METHODS | {"PUT", "DELETE"}
"""The idempotent HTTP methods, as defined in RFC 9110, section 9.2.2."""
_SINGLE_LABEL: Final = re.compile(r"(?!localhost$|\d+$)[a-z0-9_-]{1,63}")
_MAY_NAME_SITE: Final = re.compile(r"(?:[a-z0-9_-]{1,63}\.){1,2}(?![a-z]{2,3}$|\d+$)([a-z0-9-]+)")
"""Matches hosts that may end in a site name, such as ``orders.b`` or ``orders.team-a.west``.

Suffixes of two or three letters are excluded, because they may be top-level domains. Otherwise,
with a site named ``eu``, a service named ``europa`` could hijack the calls to ``europa.eu``.
"""
_SITE_NAMES_WAIT_S: Final = 2.0
"""How long the first call waits for the registry to send the names of its linked sites.

The wait is short because the call may be for an external host that does not need the registry.
"""


class Balancer:
    """The load-balancing, retry and hedging settings for calls to services.

    Pass a balancer to any client integration, such as ``waypost.httpx.Transport``. Several clients
    can share one balancer.
    """

    def __init__(
        self,
        registry: str | Registry | BlockingRegistry | None = None,
        *,
        policy: PolicyName = DEFAULT_POLICY,
        max_attempts: int = 3,
        attempt_timeout: float | None = None,
        deadline: float | None = None,
        hedge: float | None = None,
        idempotent: Collection[str] = (),
        services: Collection[str] | None = None,
        near: str | None = None,
        panic: bool = False,
        tags: Sequence[str] = (),
        version: str = "",
        meta: Mapping[str, str] | None = None,
    ) -> None:
        """Create a balancer. It connects to the registry when the first call is made.

        Args:
            registry: A client, or the address or connection string of a registry. Defaults to
                ``$WAYPOST``.
            policy: The load-balancing policy: "least_response_time" (the default), "random",
                "round_robin" or "weighted".
            max_attempts: The maximum number of times that a request is sent. Attempts that fail to
                connect do not count.
            attempt_timeout: How long each attempt waits for its response to start, in seconds. By
                default, only the library's own timeouts apply.
            deadline: The time limit for a call including all of its attempts, in seconds.
            hedge: How long an idempotent call waits before it is also sent to a second instance, in
                seconds. Blocking clients abort the first attempt at that point. The default is
                twice the slowest recent response time but at least 1 second, and ten times as long
                for writes. ``math.inf`` disables hedging.
            idempotent: Glob patterns of additional calls that are safe to retry, such as "POST
                /search*" for HTTP, "/shop.Orders/Get*" for gRPC, or "*" for all calls.
            services: If set, only these hosts and hosts that end in ".waypost" are treated as
                services. By default, any host without a dot or a port may also be a service.
            near: The zone to prefer. Defaults to ``$WAYPOST_ZONE``.
            panic: If True, also call critical instances when more than half of the instances are
                critical.
            tags: Only call instances that have all of these tags.
            version: Only call instances with this version.
            meta: Only call instances whose metadata contains all of these pairs.

        Raises:
            Invalid: The policy is unknown, a number is not positive, or a single string was passed
                instead of a list.
        """
        validate_policy(policy)
        numbers = {
            "max_attempts": max_attempts,
            "attempt_timeout": attempt_timeout,
            "deadline": deadline,
            "hedge": hedge,
        }
        for field, number in numbers.items():
            if number is not None and (isinstance(number, bool) or not number > 0):
                raise Invalid(
                    f"The {field} option must be a number greater than 0, not {number}. Omit it "
                    "to use the default.",
                    field=field,
                )
        lists: dict[str, object] = {"idempotent": idempotent, "services": services, "tags": tags}
        for field, given in lists.items():
            if isinstance(given, str | bool):
                raise Invalid(
                    f"The {field} option must be a list of strings, not {given!r}.", field=field
                )
        self._router = CallRouter(
            registry,
            max_attempts=max_attempts,
            attempt_timeout_s=attempt_timeout,
            deadline_s=deadline,
            hedge_s=hedge,
            idempotent=idempotent,
            services=services,
            view={
                "policy": policy,
                "near": near,
                "panic": panic,
                "tags": tags,
                "version": version,
                "meta": meta,
            },
        )


def router_of(balancer: Balancer | None) -> "CallRouter":
    """Return the balancer's router, or a router with default settings if ``balancer`` is None."""
    if not isinstance(balancer, Balancer | None):  # pyright: ignore[reportUnnecessaryIsInstance]
        # Don't show the value, because a connection string may contain a token.
        raise Invalid(
            f"The balancer argument must be a Balancer, not {type(balancer).__name__}. To use a "
            "specific registry, pass waypost.Balancer(registry).",
            field="balancer",
        )
    return (balancer or Balancer())._router  # pyright: ignore[reportPrivateUsage]


class CallRouter:
    """Maps host names to routes, and holds the validated settings of one ``Balancer``."""

    def __init__(
        self,
        registry: str | Registry | BlockingRegistry | None,
        *,
        max_attempts: int,
        attempt_timeout_s: float | None,
        deadline_s: float | None,
        hedge_s: float | None,
        idempotent: Collection[str],
        services: Collection[str] | None,
        view: dict[str, Any],
    ) -> None:
        """Store the settings. ``view`` holds the keyword arguments for ``ClientCore.service``."""
        self.max_attempts, self.hedge_s = max_attempts, hedge_s
        self.attempt_timeout_s, self.deadline_s = attempt_timeout_s, deadline_s
        self.is_idempotent = re.compile("|".join(map(translate, idempotent)) or "(?!)").match
        self._registry = registry
        self._services = services and {name.lower() for name in services}
        self._view = view
        self.routes: dict[str, Route] = {}
        """The routes by host name, for services that have had at least one instance."""
        _shared.add(self)

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "routes": {}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        _shared.add(self)

    def may_repeat(self, method: str, target: str, headers: Collection[str]) -> bool:
        """Return True if the method, path or headers make an HTTP request safe to retry."""
        return (
            method in IDEMPOTENT_METHODS
            or self.is_idempotent(f"{method} {target.partition('?')[0]}") is not None
            or "idempotency-key" in map(str.lower, headers)
        )

    def find(self, host: str) -> Route | None:
        """Return the route for a URL host without a port, or None if the host is not a service.

        The first call for a host blocks until the registry has responded.
        """
        if route := self.routes.get(host):
            return route
        if not (route := self._candidate(host)):
            return self._find_at_site(host) if self._may_name_site(host) else None
        if _must_look(route):
            route.look(self._for_resolver(host))
        return self._decide(host, route)

    async def find_async(self, host: str) -> Route | None:
        """Return the route for a host like ``find``, but without blocking the event loop."""
        if route := self.routes.get(host):
            return route
        if not (route := self._candidate(host)):
            if self._may_name_site(host):
                return await asyncio.to_thread(self._find_at_site, host)
            return None
        if _must_look(route):
            await asyncio.to_thread(route.look, self._for_resolver(host))
        return self._decide(host, route)

    def route_to(self, name: str) -> Route:
        """Return the route to a service, without waiting for its instances to load."""
        client = self._client()
        client.on_sweep.add(_shared.drop_released)
        return _shared.route(client.service(name, **self._view))

    def _client(self) -> ClientCore:
        registry = self._registry
        if registry is None or isinstance(registry, str):
            registry = _shared.client(registry or os.environ.get(ADDRESS_VARIABLE, ""))
        return current_core(registry)

    def _may_name_site(self, host: str) -> bool:
        found = _MAY_NAME_SITE.fullmatch(host) if self._services is None else None
        if found is None:
            return False
        names = self._client().site_names
        return names is None or found[1] in names

    def _find_at_site(self, host: str) -> Route | None:
        """Return the route for a host such as ``orders.west``, whose last label is a site name.

        Return None if the site is unknown, or if DNS resolves the host to a real machine. This
        method blocks.
        """
        client = self._client()
        if client.site_names is None:
            client_loop_of(client).wait(client.learn_site_names(_SITE_NAMES_WAIT_S))
        if not self._may_name_site(host) or is_machine(host):
            return None
        route = self.route_to(host)
        if _must_look(route):
            route.look("")
        return self._decide(host, route)

    def _candidate(self, host: str) -> Route | None:
        is_name = (
            _SINGLE_LABEL.fullmatch(host) if self._services is None else host in self._services
        )
        return (
            self.route_to(host.removesuffix(SUFFIX)) if is_name or host.endswith(SUFFIX) else None
        )

    def _for_resolver(self, host: str) -> str:
        """Return the host name to look up in DNS, or "" if the host can only be a service name."""
        return host if self._services is None and not host.endswith(SUFFIX) else ""

    def _decide(self, host: str, route: Route) -> Route | None:
        if route.service.records or route.has_had_instances:
            route.has_had_instances = True
            self.routes[host] = route
            if route.service.is_released:  # The client thread has just released the service.
                self.routes.pop(host, None)
            return route
        return None if route.is_host and self._for_resolver(host) else route


def _must_look(route: Route) -> bool:
    return not route.service.records and monotonic() >= route.looks_again_s


class _SharedClients:
    """The registry clients and routes that all HTTP clients in this process share.

    Without sharing, every short-lived HTTP client would open a separate connection to the registry.
    """

    def __init__(self) -> None:
        self._routers: weakref.WeakSet[CallRouter] = weakref.WeakSet()
        self.forget()

    def forget(self) -> None:
        self._lock = threading.Lock()
        self._clients: dict[str, BlockingRegistry] = {}
        self._routes: dict[LiveService, Route] = {}
        for router in list(self._routers):
            router.routes.clear()

    def add(self, router: CallRouter) -> None:
        with self._lock:
            self._routers.add(router)

    def drop_released(self) -> None:
        """Remove the routes to released services, so that the next call watches them again."""
        with self._lock:
            self._routes = {s: route for s, route in self._routes.items() if not s.is_released}
            for router in self._routers:
                for host, route in router.routes.copy().items():
                    if route.service.is_released:
                        router.routes.pop(host, None)

    def client(self, address: str) -> BlockingRegistry:
        with self._lock:
            if address not in self._clients:
                self._clients[address] = connect(address).blocking()
            return self._clients[address]

    def route(self, service: LiveService) -> Route:
        with self._lock:
            if service not in self._routes:
                self._routes = {
                    s: route
                    for s, route in self._routes.items()
                    if not (s.is_closed or s.is_released)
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
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_shared.forget)
