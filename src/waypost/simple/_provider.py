"""``ServiceProvider``, which keeps one URL registered while it is started."""

from collections.abc import Mapping, Sequence
from typing import Any, Self

from waypost._base.os.safe_logging import SafeLogger
from waypost._client.provider.check import Check
from waypost.model import validate_service
from waypost.simple._registry import ServiceRegistry
from waypost.simple._urls import split_url

log = SafeLogger("waypost.client")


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
        split_url(url)
        self.name = name
        self.url = url
        self._callers_registry = registry

        # The registry in which the provider is registered, or None while it is stopped.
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
        if self._registry is not None:  # The end of a test may have ended the registration.
            self._registry.register(self.name, self.url, **self._details, wait=wait)
        else:
            registry = self._callers_registry or ServiceRegistry()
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
        if registry is not self._callers_registry:
            registry.close()
