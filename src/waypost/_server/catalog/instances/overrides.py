"""Apply an operator's weight, metadata or drain to instances, and keep it across registrations.

A ``Layer`` stores an override together with the provided values below it. A provider can drain its
own instance, and an operator can drain it for maintenance with an override.

An override outlives its instance for a while, as in Nacos 2, so that it applies again after a
restart. ``catalog.overrides.gone`` is the queue of such overrides. It maps each to the time at
which it joined the queue, oldest first.

An instance can also get an override indirectly. No quota covers those, so they are deleted together
with the instance:

- Instances with secondary ids get a copy of the primary's override, without metadata.
- An instance that arrives at a drained host inherits the drain as its own override (see
  ``values_for``). ``DrainHost`` therefore scans no instances, and an operator can return a single
  instance while its host stays drained.
"""

from itertools import islice
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.generated_ids import is_generated, primary_id
from waypost._base.protocol.native.commands import (
    DrainHost,
    OperatorValues,
    Outcome,
    Override,
    Refused,
    Register,
    SetHealth,
)
from waypost._base.protocol.overrides import is_maintenance
from waypost._base.protocol.versioned import encoded_size
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.overrides import (
    NO_VALUES,
    DrainedHost,
    HostKey,
    Layer,
    overridden,
)
from waypost._server.catalog.tables.ownership import (
    HOST_DRAIN,
    OVERRIDE,
    Resource,
    host_resource,
    override_resource,
)
from waypost._server.catalog.tables.services import key_of, not_registered
from waypost.errors import Invalid, Rejected
from waypost.model import Instance, InstanceKey, Record

# How long an override outlives its instance. Nacos retains one for 60 to 120 seconds. With a longer
# time, an unrelated process that reuses the address would be more likely to inherit the override.
RETAINED_MS: Final = 120_000

# How long an operator's drain outlives its instance, which allows a day's work on a machine.
# Maintenance through the Consul and Nacos APIs gets only `RETAINED_MS`. Shutdown hooks send those
# requests and never undo them, and the next container may get the same address.
DRAIN_RETAINED_MS: Final = 24 * 3_600_000

# The maximum encoded size of an override. Nacos itself accepts 1 KiB of metadata.
VALUES_BYTES_MAX: Final = 16 << 10

# The maximum number of overrides without an instance in an open registry, which has no quotas.
GONE_MAX: Final = 4_096

# The maximum number of overrides that one log entry frees, which takes a few milliseconds.
_EXPIRED_PER_ENTRY: Final = 2_048

# The number of secondary ids that an override reaches. It allows a process for each core.
COPIES_MAX: Final = 128

# The maximum number of drains in an open registry, which has no quotas. They take at most 6 MB.
HOSTS_MAX: Final = 4_096

# The time between two searches for unused drains, each of which reads all overrides.
_REVIEW_MS: Final = 600_000


def override(catalog: Catalog, command: Override) -> Outcome:
    """Change the override of an instance and of its secondary ids."""
    outcome = _override(catalog, command)
    if not isinstance(outcome, Refused) and is_generated(command.id):
        _copy_to_secondary_ids(catalog, command)
    return outcome


def _copy_to_secondary_ids(catalog: Catalog, command: Override) -> None:
    values = replace(command.values, meta={})
    prefix = f"{command.id}."
    service = catalog.service(command.service) or ()
    candidates = [instance_id for instance_id in service if instance_id.startswith(prefix)]
    for instance_id in candidates[:COPIES_MAX]:
        if primary_id(instance_id) == command.id:
            _override(catalog, replace(command, id=instance_id, values=values))


def _override(catalog: Catalog, command: Override) -> Outcome:
    """Change the override of one instance, and update its record if it is registered."""
    table = catalog.overrides
    key = (command.service, command.id)
    values = table.values_after(command)
    layer = table.layers.get(key)
    size = encoded_size(values)
    if size > VALUES_BYTES_MAX:
        return Refused(
            Invalid.code,
            f"The override would have {size} bytes, but the limit is {VALUES_BYTES_MAX}. Use less "
            "metadata.",
        )

    before = catalog.find(*key)
    if before is None:
        if layer is None:
            return not_registered(catalog.services, *key)
        _store_without_instance(catalog, key, values)
        return 0

    provided = _provided(catalog, before)
    if _ends_provided_drain(command, provided, values):
        provided = replace(provided, health="passing", why="", cause="")
    declared = overridden(provided, values)
    _store(catalog, key, values, provided)

    # Add the results of the health checks to the declared health, and update the record.
    instance = replace(declared.instance, incarnation=before.instance.incarnation)
    health, why = catalog.checks.declare(key, instance.node, declared.health, declared.why)
    record = replace(before, instance=instance, health=health, why=why, cause=declared.cause)
    if record != before:
        since_ms = before.since_ms if health == before.health else catalog.now_ms
        record = replace(record, since_ms=since_ms, revision=catalog.revision)
        catalog.services.put(catalog.services.by_name[command.service], before, record)
    return 0


def _ends_provided_drain(command: Override, provided: Register, values: OperatorValues) -> bool:
    """Return True if a command, which results in ``values``, must also reset the provided health.

    The provided health can contain an operator's drain, if the instance was registered again from a
    copy of its record. Changing only the override would then leave the instance drained.
    """
    withdraws_maintenance = "enabled" in command.reset and is_maintenance(provided.cause)
    if withdraws_maintenance:
        return True

    enables_instance = command.values.enabled is True
    return enables_instance and overridden(provided, values).health == "draining"


def _is_drain(values: OperatorValues) -> bool:
    """Return True if an override drains its instance.

    ``enabled`` is False for a drain, True if the operator has explicitly enabled the instance, and
    None if the provider decides.
    """
    return values.enabled is False


def _provided(catalog: Catalog, record: Record) -> Register:
    """Return the provider's values for a registered instance."""
    health, why = catalog.declared(record)
    layer = catalog.overrides.layers.get(key_of(record))
    if layer is None or layer.provided is None:  # Without an override, they are the declared ones.
        return Register(record.instance, session="", health=health, why=why, cause=record.cause)

    # A drain that is not the operator's is the provider's, and the layer may have lost it. If a
    # draining process registers again as "passing", the layer stores that but the record does not.
    is_drained_by_provider = health == "draining" and not _is_drain(layer.values)
    if is_drained_by_provider:
        return replace(layer.provided, health=health, why=why, cause=record.cause)
    return layer.provided


def values_for(catalog: Catalog, command: Register) -> OperatorValues | None:
    """Return the operator's values that apply to a registration, if any."""
    instance = command.instance
    values = _stored_values(catalog, (instance.service, instance.id))

    # The host matters only if some host is drained, or if the instance has inherited such a drain.
    is_inherited = values is not None and values.is_inherited
    can_host_matter = catalog.overrides.hosts or is_inherited
    if not can_host_matter:
        return values

    # The drains of hosts are looked up only when an instance is new or has changed its host.
    before = catalog.find(instance.service, instance.id)
    if before is not None and before.instance.host == instance.host:
        return values
    return _on_arrival(catalog, instance, values)


def _on_arrival(
    catalog: Catalog, instance: Instance, values: OperatorValues | None
) -> OperatorValues | None:
    """Return the values of an instance that is new at its host, with the drain of that host."""
    table = catalog.overrides
    if values is not None:
        values = _without_inherited(values)
        if _is_drain(values):  # The instance has a drain of its own.
            return values

    drains = table.drains_of(instance.host, instance.service)
    if not drains:
        return values
    why = table.hosts[drains[0]].why
    return replace(values or NO_VALUES, enabled=False, why=why, is_inherited=True)


def _without_inherited(values: OperatorValues) -> OperatorValues:
    """Return the values without the drain that they have inherited from a host, if any."""
    return OperatorValues(values.weight, meta=values.meta) if values.is_inherited else values


def _stored_values(catalog: Catalog, key: InstanceKey) -> OperatorValues | None:
    """Return an instance's own override, or else that of its primary id without the metadata."""
    service, instance_id = key
    layer = catalog.overrides.layers.get(key)
    if layer is not None:
        return layer.values
    layer = catalog.overrides.layers.get((service, primary_id(instance_id)))
    return None if layer is None else replace(layer.values, meta={})


def note_registered(catalog: Catalog, command: Register, values: OperatorValues) -> None:
    """Store the provider's values after an instance with an override was registered."""
    key = command.instance.service, command.instance.id
    layer = catalog.overrides.layers.get(key) or Layer(values, provided=None)
    provided = command
    # Only operators set maintenance, so a command with that cause was copied from the record. The
    # Nacos API does so to detach an instance from its session. Keep the provider's own health.
    if is_maintenance(command.cause):
        provided = layer.provided or Register(command.instance)
    _store(catalog, key, values, replace(provided, instance=command.instance, session=""))
    catalog.overrides.gone.pop(key, None)


def note_health(catalog: Catalog, layer: Layer, command: SetHealth) -> Register:
    """Store the provider's health, and return the values that consumers should see."""
    assert layer.provided is not None
    provided = replace(layer.provided, health=command.health, why=command.why, cause=command.cause)
    _store(catalog, (command.service, command.id), layer.values, provided)
    return overridden(provided, layer.values)


def note_removed(catalog: Catalog, key: InstanceKey) -> None:
    """Start the retention period of a removed instance's override, if it has one."""
    _, instance_id = key
    is_secondary = primary_id(instance_id) != instance_id
    if is_secondary:
        _delete(catalog, key)
        return

    layer = catalog.overrides.layers.get(key)
    if layer is not None:
        catalog.overrides.layers[key] = replace(layer, provided=None, removed_ms=catalog.now_ms)
        catalog.overrides.gone[key] = catalog.now_ms
        if layer.values.is_inherited:
            _store_without_instance(catalog, key, _without_inherited(layer.values))


def as_provided(catalog: Catalog, record: Record) -> Record:
    """Return a record with the provider's weight and metadata."""
    layer = catalog.overrides.layers.get(key_of(record))
    if layer is None or layer.provided is None:
        return record
    provided = layer.provided.instance
    return replace(
        record, instance=replace(record.instance, weight=provided.weight, meta=provided.meta)
    )


def expire(catalog: Catalog) -> None:
    """Free the overrides whose instances have been gone for too long."""
    gone = catalog.overrides.gone

    # An open registry first frees the oldest overrides that exceed ``GONE_MAX``, at any age.
    excess = 0
    if not catalog.isolates_tenants and len(gone) > GONE_MAX:
        excess = min(len(gone) - GONE_MAX, _EXPIRED_PER_ENTRY)
        for key in list(islice(gone, excess)):
            _delete(catalog, key)

    due = list[InstanceKey]()
    for key, queued_ms in islice(gone.items(), _EXPIRED_PER_ENTRY - excess):
        if catalog.now_ms < queued_ms + RETAINED_MS:
            break
        due.append(key)

    for key in due:
        if expiry_ms(catalog, key) <= catalog.now_ms:
            _delete(catalog, key)
        else:
            # This override is a drain, which is retained for longer. Move it to the end of the
            # queue, so that it does not delay the others.
            del gone[key]
            gone[key] = catalog.now_ms


def expiry_ms(catalog: Catalog, key: InstanceKey) -> int:
    """Return the cluster time at which the override of a removed instance expires."""
    layer = catalog.overrides.layers[key]
    queued_ms = catalog.overrides.gone[key]
    if not layer.values.is_lasting:
        return queued_ms + RETAINED_MS
    # A lasting drain joins the queue repeatedly, so its retention counts from the removal.
    return max(queued_ms + RETAINED_MS, layer.removed_ms + DRAIN_RETAINED_MS)


def drop_unused(catalog: Catalog, resources: list[Resource]) -> None:
    """Free a revoked identity's overrides that have no instance, so no instance inherits one."""
    for kind, name in resources:
        service, _, instance_id = name.rpartition("/")
        if kind == OVERRIDE and (service, instance_id) in catalog.overrides.gone:
            _delete(catalog, (service, instance_id))


def _store(catalog: Catalog, key: InstanceKey, values: OperatorValues, provided: Register) -> None:
    """Store the override of a registered instance, or delete it if ``values`` is empty."""
    if values == NO_VALUES:
        _delete(catalog, key)
    else:
        catalog.overrides.layers[key] = Layer(values, provided, provided.instance.host)


def _store_without_instance(catalog: Catalog, key: InstanceKey, values: OperatorValues) -> None:
    """Change the override of a removed instance, or delete it if ``values`` is empty."""
    layers = catalog.overrides.layers
    if values == NO_VALUES:
        _delete(catalog, key)
    else:
        layers[key] = replace(layers[key], values=values)


def _delete(catalog: Catalog, key: InstanceKey) -> None:
    catalog.overrides.layers.pop(key, None)
    catalog.overrides.gone.pop(key, None)
    catalog.owners.release(override_resource(key))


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
        if is_registered and _is_drain(layer.values):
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
