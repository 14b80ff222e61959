"""The response to a search of the registry."""

import msgspec

from waypost.model import Health, InstanceId, ServiceName


class FoundService(msgspec.Struct, frozen=True, gc=False):
    """A service whose name contains the text."""

    service: ServiceName
    instances: int
    """The number of its instances."""


class FoundInstance(msgspec.Struct, frozen=True, gc=False):
    """An instance whose id, address or tags contain the text."""

    service: ServiceName
    id: InstanceId
    host: str
    port: int
    tags: tuple[str, ...]
    health: Health
    suspect: bool
    """Whether the registry has stopped hearing from the instance."""
    weight: float | None = None
    """The relative share of traffic. 0 means no traffic, and null counts as 1."""


class FoundKey(msgspec.Struct, frozen=True, gc=False):
    """A key whose name contains the text."""

    key: str
    namespace: str
    """The key's namespace, or "" if it has none."""


class SearchResults(msgspec.Struct, frozen=True):
    """One page of each kind of match. Exact matches come first."""

    services: list[FoundService]
    instances: list[FoundInstance]
    keys: list[FoundKey]
    service_count: int
    """The number of matching services on all pages."""
    instance_count: int
    """The number of matching instances on all pages."""
    key_count: int
    """The number of matching keys on all pages."""
