"""``ServiceConsumer``, which picks providers and sends HTTP requests to them.

``get_service_url`` returns a plain URL, which the caller later passes to ``call_service``. To fail
over, that method must know the service behind the URL. The consumer therefore remembers its latest
choice for each URL origin (the scheme, host and port).
"""

import threading
from collections import OrderedDict
from contextlib import suppress
from typing import Final, Self, Unpack

lazy import httpx2

from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.calls.destinations import full_host_of
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.policy import PolicyFunction
from waypost._client.balance.policy_names import validate_policy
from waypost._client.blocking import live_service_of
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.consumer.service import LiveService
from waypost._client.settings.namespace import verbatim
from waypost.errors import Invalid, WaypostError
from waypost.model import validate_service
from waypost.simple._call import Choice, HttpClients, ProviderCall, RequestOptions
from waypost.simple._registry import ServiceRegistry
from waypost.simple._urls import origin_of, url_of

log = SafeLogger("waypost.client")

# The maximum number of provider URLs that a consumer remembers from `get_service_url`. The limit
# keeps the URLs of removed providers from accumulating in memory.
CHOSEN_MAX: Final = 4096

# The number of cached URLs above which the oldest is dropped if its provider was removed. Below
# this number, a call to a removed provider's URL still fails over to another provider.
CHOSEN_PRUNE_ABOVE: Final = 256


class ServiceConsumer:
    """A thread-safe HTTP client that finds the providers of a service and balances calls over them.

    Call ``close`` when done, or use the object in a ``with`` statement.

    Attributes:
        name: The default service name, or None if each call names its service.
    """

    def __init__(
        self,
        name: str | ServiceRegistry | None = None,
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
        self._callers_registry = registry
        self._registry = registry or ServiceRegistry()
        self._policy: PolicyName | PolicyFunction | None = policy
        # The latest pick for each origin, oldest first. `call_service` looks its URL up here.
        self._chosen = OrderedDict[str, Choice]()

        if policy == "affinity":
            # A Balancer with this policy requires a function that finds the key in a request. Here,
            # the caller passes the key to ``get_service_url`` instead, so the function finds none.
            balancer = Balancer(key=lambda _: None)
        else:
            balancer = Balancer(policy=policy)
        self._router = router_of(balancer)
        self._http = HttpClients(self._router)
        self._lock = threading.Lock()

    def get_service_url(
        self,
        name: str | ServiceRegistry | None = None,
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
        origin = origin_of(url)

        with self._lock:
            previous = self._chosen.get(origin)
            # If two services have had this origin, ``call_service`` cannot tell which one a URL
            # belongs to, and must not fail over.
            is_ambiguous = previous is not None and (
                previous.is_ambiguous or previous.service.name != service.name
            )
            self._chosen[origin] = Choice(
                registry, service, endpoint, is_ambiguous, key, tls_name=full_host_of(name)
            )
            self._chosen.move_to_end(origin)
            if previous is None:
                self._forget_oldest()
        return url

    def _service(self, registry: ServiceRegistry, name: str) -> LiveService:
        return live_service_of(registry._view(name, self._policy))  # pyright: ignore[reportPrivateUsage]

    def _forget_oldest(self) -> None:
        """Forget the oldest URLs while their providers are gone, or while space is short."""
        while len(self._chosen) > CHOSEN_PRUNE_ABOVE:
            oldest = next(iter(self._chosen.values()))
            if len(self._chosen) <= CHOSEN_MAX and not oldest.is_gone:
                return
            self._chosen.popitem(last=False)

    def start(self) -> httpx2.Response:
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
    ) -> httpx2.Response:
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
        choice = self._chosen.get(origin_of(url))
        if choice is None:
            return self._http.client_for_other_hosts().request(method, url, **options)

        # The client stops watching an unused service. Watch it again, because failing over requires
        # the current providers.
        if choice.service.is_released:
            with suppress(WaypostError):
                # The name is complete, so ``verbatim`` keeps the default namespace out of it.
                service = self._service(choice.registry, verbatim(choice.service.name))
                choice = choice._replace(service=service)
        return ProviderCall(self._router, self._http, choice, method.upper(), url, options).run()

    def close(self) -> None:
        """Close the connections to providers, and the registry client if this consumer created it.

        Closing twice has no effect.
        """
        self._http.close()
        if self._callers_registry is None:
            self._registry.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
