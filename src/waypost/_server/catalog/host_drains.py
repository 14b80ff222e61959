"""Remember the drained hosts, so that the instances that arrive there start drained.

A drain applies to an instance only when it arrives, and then becomes that instance's override (see
``overrides.values_for``). The command therefore scans no instances, and an operator can return a
single instance while its host stays drained.
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.commands import DrainHost, Outcome, Refused
from waypost._server.catalog.overrides import DRAIN_RETAINED_MS
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.overrides import DrainedHost, HostKey
from waypost._server.catalog.tables.ownership import HOST_DRAIN, Resource, host_resource
from waypost.errors import Rejected

HOSTS_MAX: Final = 4_096
"""The maximum number of drains in an open registry, which has no quotas. They take at most 6 MB."""
_REVIEW_MS: Final = 600_000
"""The time between two searches for unused drains, each of which reads all overrides."""


def drain_host(catalog: Catalog, command: DrainHost) -> Outcome:
    hosts = catalog.overrides.hosts
    key = command.host, command.namespace, command.service
    if not command.is_drained:
        _drop_host_drain(catalog, key)
        return 0

    is_full = len(hosts) >= HOSTS_MAX and not catalog.isolates_tenants
    if is_full and key not in hosts:
        return Refused(
            Rejected.code,
            f"The registry has reached its limit of {HOSTS_MAX} drained hosts. Undo some of the "
            "drains that 'waypost list overrides' shows.",
        )

    hosts[key] = DrainedHost(command.why, catalog.now_ms)
    return 0


def expire_host_drains(catalog: Catalog, before_ms: int) -> None:
    """End the drains that have had no drained instance for a day, because addresses are reused.

    ``before_ms`` is the cluster time of the previous log entry.
    """
    if catalog.now_ms // _REVIEW_MS == before_ms // _REVIEW_MS:
        return  # Search only when the time passes a multiple of ``_REVIEW_MS``.

    table = catalog.overrides
    in_use = set[HostKey]()
    for (service, _), layer in table.layers.items():
        is_registered = layer.provided is not None
        is_drained = layer.values.enabled is False
        if is_registered and is_drained:
            in_use.update(table.drains_of(layer.host, service))

    for key, drain in list(table.hosts.items()):
        if key in in_use:
            table.hosts[key] = replace(drain, used_ms=catalog.now_ms)
        elif drain.used_ms + DRAIN_RETAINED_MS <= catalog.now_ms:
            _drop_host_drain(catalog, key)


def drop_host_drains(catalog: Catalog, resources: list[Resource]) -> None:
    """End a revoked identity's drains, so that it has no effect on later instances."""
    for kind, name in resources:
        if kind == HOST_DRAIN:
            host, namespace, service = name.split("/", 2)
            _drop_host_drain(catalog, (host, namespace, service))


def _drop_host_drain(catalog: Catalog, key: HostKey) -> None:
    catalog.overrides.hosts.pop(key, None)
    catalog.owners.release(host_resource(*key))
