"""The public ``Balancer``, which validates a caller's own settings and passes them to a router."""

from collections.abc import Collection, Mapping, Sequence

from waypost._base.os.concealed import conceal
from waypost._base.protocol.calls.call_settings import (
    CALLER_KEY,
    PolicyName,
    validate_key,
    validate_server_name,
)
from waypost._client.balance.policy import PolicyFunction
from waypost._client.balance.policy_names import validate_keyed, validate_policy
from waypost._client.calls.request import KeyFunction
from waypost._client.calls.router import CallRouter
from waypost.errors import Invalid
lazy from waypost._client.blocking import BlockingRegistry
lazy from waypost._client.registry import Registry


class Balancer:
    """The caller's own settings for calls to services.

    Pass a balancer to any client integration, such as ``waypost.httpx.Transport``. Several clients
    can share one balancer. An argument replaces the setting of the same name that a service has in
    ``[services.NAME.calls]``. The defaults below apply if neither is set.
    """

    def __init__(
        self,
        registry: str | Registry | BlockingRegistry | None = None,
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
    """Validate the ``key`` argument and return it. A bare "x-user" becomes "header:x-user"."""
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


def router_of(balancer: Balancer | None) -> CallRouter:
    """Return the balancer's router, or a router with default settings if ``balancer`` is None."""
    if not isinstance(balancer, Balancer | None):  # pyright: ignore[reportUnnecessaryIsInstance]
        # Don't show the value, because a connection string may contain a token.
        raise Invalid(
            f"The balancer argument must be a Balancer, not {type(balancer).__name__}. To use a "
            "specific registry, pass waypost.Balancer(registry).",
            field="balancer",
        )
    return (balancer or Balancer())._router  # pyright: ignore[reportPrivateUsage]
