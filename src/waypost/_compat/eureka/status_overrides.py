"""Set, remove and preserve the override of a Eureka instance's status.

An instance reports its own status when it registers. ``PUT …/status`` sets an *override* for that
status, and ``DELETE …/status`` removes it. An override is stored in one of two ways:

- If an operator sets OUT_OF_SERVICE or DOWN, the instance enters *maintenance*. The catalog retains
  maintenance by itself, even when the instance restarts. It ends when the override is removed, or
  is set to a status that does not disable the instance.
- Any other override is stored with the instance's health (see ``statuses``). A registration
  replaces the health, so it must copy the override with ``override_to_keep``.
"""

from typing import Final

from waypost._compat.eureka.bodies import InstanceInfo, Status
from waypost._compat.eureka.instances import dirty_ms_of
from waypost._compat.eureka.statuses import health_of, health_with_override, override_of
from waypost._protocol.native.commands import SetHealth
from waypost._protocol.native.wire import Resolve
from waypost._protocol.overrides import is_maintenance
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import require
from waypost._server.registry.views.interface import ReadView
from waypost.model import InstanceKey, Record

LINEARIZABLE_READ: Final = Resolve("", consistency="linearizable")
"""A lookup that makes ``make_fresh`` wait until this node has applied all committed writes."""
_NO_OVERRIDE: Final = "UNKNOWN"
"""The value with which Eureka says that an instance has no override."""


async def set_override(
    features: Features,
    reads: ReadView,
    key: InstanceKey,
    status: Status,
    *,
    client_address: str,
    has_dirty_timestamp: bool,
) -> None:
    """Override an instance's status. An operator who disables the instance starts maintenance."""
    require(SetHealth(*key, "passing"))  # This only checks the permission.
    await reads.make_fresh(LINEARIZABLE_READ)
    record = reads.catalog.find(*key)

    # Guess whether the instance is changing its own status. Eureka's client libraries add their
    # ``lastDirtyTimestamp`` when they do that.
    is_from_own_host = record is not None and record.instance.host == client_address
    looks_like_provider = has_dirty_timestamp or is_from_own_host

    maintenance = features.overrides
    disables = status in ("OUT_OF_SERVICE", "DOWN")
    if disables and maintenance.is_from_operator(key, looks_like_provider=looks_like_provider):
        await maintenance.begin_maintenance(
            key, f"Eureka status {status}", is_down=status == "DOWN"
        )
        return

    # As in Eureka, the request sets both the instance's status and its override.
    health, why, cause = health_with_override(status=status, override=status)
    await features.registry.set_health(*key, health, why, cause=cause)
    if not disables:
        await maintenance.end_maintenance(key)


async def remove_override(
    features: Features, reads: ReadView, key: InstanceKey, new_status: Status
) -> None:
    """Remove an instance's override, if it has one, and give the instance ``new_status``."""
    health, why, cause = health_of(new_status)
    require(SetHealth(*key, health, why))
    await reads.make_fresh(LINEARIZABLE_READ)
    record = reads.record(*key)

    # The new status is usually UNKNOWN, which makes a Eureka client register again and report its
    # real status. An instance without a ``lastDirtyTimestamp`` may have no such client and would
    # stay UNKNOWN, so it keeps its health when maintenance ends.
    keeps_health = is_maintenance(record.cause) and not dirty_ms_of(record)
    if override_of(record) != _NO_OVERRIDE and not keeps_health:
        await features.registry.set_health(*key, health, why, cause=cause)
    await features.overrides.end_maintenance(key)


def override_to_keep(existing: Record | None, info: InstanceInfo) -> Status:
    """Return the override for a registration: the current one, or else the one in the request."""
    requested = info.overridden
    # Maintenance is not copied, because the catalog applies it itself, and a copy in the
    # registration would remain after the maintenance has ended.
    if existing is None or is_maintenance(existing.cause):
        return requested
    current = override_of(existing)
    return requested if current == _NO_OVERRIDE else current
