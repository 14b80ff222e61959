"""Tests for the services that a diagnostic query may show to the current principal.

The *principal* is the sender of the current request.
"""

from collections.abc import Callable

from waypost._client.settings.variables import NO_NAMESPACE
from waypost._server.catalog.service_access import may_inspect
from waypost._server.registry.auth.principals import PRINCIPAL, effective_identity
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import namespace_of


def principal_may_inspect(service: str) -> bool:
    """Return True if the principal may see a service's consumers and the authors of its changes."""
    return may_inspect(effective_identity(PRINCIPAL.get()), service)


def is_in_namespace(namespace: str, name: str) -> bool:
    """Return True if the service ``name`` is in a namespace. An empty namespace matches all."""
    return namespace in ("", namespace_of(name) or NO_NAMESPACE)


def consumer_names(registry: NodeRegistry) -> Callable[[str], str]:
    """Return a function that hides the names of consumers that the principal may not see."""
    shows = registry.visible().catalog.shows
    return lambda consumer: consumer if shows(consumer) else "?"
