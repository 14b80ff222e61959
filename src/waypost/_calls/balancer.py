"""Load-balancing settings, and the registry clients and routes that a process shares."""

import os
import weakref
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from waypost._balance.policy import PolicyFunction
from waypost._balance.policy_names import validate_keyed, validate_policy
from waypost._calls.request import KeyFunction
from waypost._calls.route import Route
from waypost._calls.router import ServiceNames
from waypost._calls.settings import EffectiveSettings
from waypost._client.consumer.consumer_core import ConsumerCore, open_consumer
from waypost._client.consumer.service import LiveService
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NAMESPACE_VARIABLE
from waypost._connection_files import ADDRESS_VARIABLE
from waypost._os.concealed import conceal
from waypost._os.fork_safe import ForkSafeClient
from waypost._os.forks import after_fork
from waypost._os.threads import OsLock
from waypost._protocol.calls.call_settings import (
    CALLER_KEY,
    CallSettings,
    PolicyName,
    validate_key,
    validate_server_name,
)
from waypost.errors import Invalid

if TYPE_CHECKING:
    from waypost._client.blocking import BlockingRegistry
    from waypost._client.registry import Registry

_SETTINGS_MAX: Final = 256
"""The number of different settings at which their cache is cleared, to bound memory use."""


class Balancer:
    """The caller's own settings for calls to services.

    Pass a balancer to any client integration, such as ``waypost.httpx.Transport``. Several clients
    can share one balancer. An argument replaces the setting of the same name that a service has in
    ``[services.NAME.calls]``. The defaults below apply if neither is set.
    """

    def __init__(
        self,
        registry: "str | Registry | BlockingRegistry | None" = None,
        *,
        policy: PolicyName | PolicyFunction | None = None,
        key: str | KeyFunction | None = None,
        max_attempts: int | None = None,
        attempt_timeout: float | None = None,
        deadline: float | None = None,
        wait: float | None = None,
        idempotent: Collection[str] | None = None,
        server_name: str | None = None,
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
            policy: The load-balancing policy: "least_response_time" (the default), "affinity",
                "random", "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``.
            key: The source of each call's key for the "affinity" policy, which it also selects. It
                is "header:NAME" (or only the name), "cookie:NAME", "caller" for one instance per
                process, or a function that takes a ``CallRequest`` and returns a string, bytes, an
                integer or None. Calls without a key use "least_response_time".
            max_attempts: The maximum number of times that a request is sent. The default is 3, but
                status 500 is then repeated only once on the same version. Attempts that fail to
                connect do not count.
            attempt_timeout: How long each attempt waits for its response to start, in seconds. An
                idempotent request then goes to another instance. Defaults to ``math.inf``.
            deadline: How long all attempts together wait for a response to start, in seconds.
                Defaults to ``math.inf``. The library's own timeout always applies too.
            wait: How long a call waits for the next instance if the last one has just left, in
                seconds. Defaults to 3, and 0 disables the wait. If you set it explicitly, even to
                3, calls also wait for the service's first instance.
            idempotent: Glob patterns of additional calls that are safe to retry, such as "POST
                /search*" for HTTP, "/shop.Orders/Get*" for gRPC, or "*" for all calls.
            server_name: The ``Host`` and the TLS name for all instances. With the default, "", they
                are the host in the URL.
            services: If set, only these hosts and hosts that end in ".waypost" are treated as
                services, with any port. By default, any host without a dot may also be a service.
            near: The zone to prefer. Defaults to ``$WAYPOST_ZONE``.
            panic: If True, also call critical instances when more than half of the instances are
                critical.
            tags: Only call instances that have all of these tags.
            version: Only call instances with this version.
            meta: Only call instances whose metadata contains all of these pairs.

        Raises:
            Invalid: The policy is unknown or does not fit the key, a name is malformed, a number is
                out of range, or a single string was passed instead of a list.
        """
        registry = conceal(registry)
        if policy is None and key is not None:
            policy = "affinity"
        if policy is not None:
            validate_policy(policy)
        if server_name:
            validate_server_name(server_name)

        numbers = {
            "max_attempts": max_attempts,
            "attempt_timeout": attempt_timeout,
            "deadline": deadline,
            "wait": wait,
        }
        for field, number in numbers.items():
            _validate_number(field, number)

        lists: dict[str, object] = {"idempotent": idempotent, "services": services, "tags": tags}
        for field, value in lists.items():
            if isinstance(value, str | bool):
                raise Invalid(
                    f"The {field} option must be a list of strings, not {value!r}.", field=field
                )

        overrides: dict[str, object] = {
            **numbers,
            "policy": policy,
            "key": _checked_key(policy, key),
            "idempotent": None if idempotent is None else tuple(idempotent),
            "server_name": server_name,
        }
        self._router = CallRouter(
            registry,
            overrides={name: value for name, value in overrides.items() if value is not None},
            services=services,
            pool_options={
                "policy": policy,
                "near": near,
                "panic": panic,
                "tags": tags,
                "version": version,
                "meta": meta,
            },
        )


def _validate_number(field: str, number: object) -> None:
    if number is None or (field == "wait" and number == 0):
        return

    is_positive = isinstance(number, int | float) and number > 0
    if isinstance(number, bool) or not is_positive:
        wanted = "0 or more" if field == "wait" else "a number greater than 0"
        raise Invalid(
            f"The {field} option must be {wanted}, not {number!r}. Omit it to use the default.",
            field=field,
        )


def _checked_key(policy: PolicyName | PolicyFunction | None, key: object) -> object:
    """Validate the ``key`` argument and return it.

    A bare name such as "x-user" becomes "header:x-user".
    """
    if key is not None:
        validate_keyed(policy)
    if isinstance(key, str):
        is_bare_name = key != CALLER_KEY and ":" not in key
        if is_bare_name:
            key = f"header:{key}"
        validate_key(key)
    elif policy == "affinity" and not callable(key):
        raise Invalid(
            f"The affinity policy needs a string or a function as its key, not {key!r}. Pass one, "
            "as in key='header:x-user-id'.",
            field="key",
        )
    return key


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


class CallRouter(ServiceNames):
    """Maps host names to routes, and holds the validated settings of one ``Balancer``."""

    def __init__(
        self,
        registry: "str | Registry | BlockingRegistry | None",
        *,
        overrides: dict[str, Any],
        services: Collection[str] | None,
        pool_options: dict[str, Any],
    ) -> None:
        """Store the settings.

        ``overrides`` has the call settings that the user has passed. ``pool_options`` has the
        keyword arguments for ``ConsumerCore.service``, which filter and balance the instances. The
        policy is in both, because it is a call setting that the pool applies.
        """
        super().__init__(services)
        self._overrides = overrides
        """The call settings that the user has passed, which replace those of a service."""
        self._settings: dict[CallSettings, EffectiveSettings] = {}
        """The combined settings for each set of settings that a service has declared."""
        self._registry = registry
        self._pool_options = pool_options
        _shared.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the two caches of the base class, ``ServiceNames``, out of a pickle or a copy."""
        return {**self.__dict__, "routes": {}, "_ordinary_until_s": {}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _shared.add(self)

    def with_default_policy(self, policy: PolicyName) -> "CallRouter":
        """Return a router that uses this policy unless the service or the balancer sets one."""
        pool_options = self._pool_options | {"default_policy": policy}
        return CallRouter(
            self._registry,
            overrides=self._overrides,
            services=self._services,
            pool_options=pool_options,
        )

    def settings_for(self, service: LiveService) -> EffectiveSettings:
        """Return the current settings for a call to a service."""
        declared = service.live_view.calls
        settings = self._settings.get(declared)
        if settings is None:
            if len(self._settings) >= _SETTINGS_MAX:
                self._settings.clear()
            settings = EffectiveSettings(self._overrides, declared)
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

        # This import is lazy because it loads the code for registering instances, which a program
        # that only makes calls does not need.
        from waypost._client.blocking import current_core

        return current_core(registry)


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
