"""The table of overrides and drained hosts. A drain is an override with ``enabled=False``."""

from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.native.commands import OperatorValues, Override, Register
from waypost._base.protocol.overrides import maintenance_why, weight_in
from waypost._server.catalog.tables.copy_on_write import overlay
from waypost.errors import repr_without
from waypost.model import InstanceKey, ServiceName, namespace_of

NO_VALUES: Final = OperatorValues()

# The host, namespace and service that a drain covers. An empty namespace or service means any.
HostKey = tuple[str, str, ServiceName]


class DrainedHost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The drain of a host, which the instances that arrive there inherit."""

    why: str

    # The cluster time at which the drain began, or was last seen with a drained instance.
    used_ms: int


class Layer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operator's values for one instance, and the provider's values below them."""

    values: OperatorValues

    # The instance and health that the provider last sent, or None if the instance is gone.
    provided: Register | None

    # The instance's last host, so that an operator can undo a drain while the instance is gone.
    host: str = ""

    removed_ms: int = 0  # The cluster time at which the instance was removed, if it is gone.


class OverrideTable(msgspec.Struct, eq=False):
    """The layers by instance. The values are immutable, so a shallow copy is a snapshot.

    Invariants:

    - No layer has ``NO_VALUES``.
    - ``gone`` contains exactly the layers whose instance is not registered, oldest first.
    """

    layers: dict[InstanceKey, Layer] = {}

    # The cluster time at which each instance was removed, or its retention was extended.
    gone: dict[InstanceKey, int] = {}

    hosts: dict[HostKey, DrainedHost] = {}

    __repr__ = repr_without("layers")  # A provider's checks can hold credentials.

    def overlaid(self) -> OverrideTable:
        return OverrideTable(
            layers=overlay(self.layers),
            gone=overlay(self.gone),
            hosts=self.hosts,  # A transaction only reads them.
        )

    def drains_of(self, host: str, service: ServiceName) -> list[HostKey]:
        """Return the drains of a host that cover a service, beginning with the narrowest."""
        for_service = (host, "", service)
        for_namespace = (host, namespace_of(service), "")
        for_all = (host, "", "")
        return [key for key in (for_service, for_namespace, for_all) if key in self.hosts]

    def values_of(self, key: InstanceKey) -> OperatorValues:
        layer = self.layers.get(key)
        return NO_VALUES if layer is None else layer.values

    def values_after(self, command: Override) -> OperatorValues:
        """Return the values that an instance would have after a command."""
        # Remove the fields in ``reset`` first, and then add the requested values.
        defaults = {field: getattr(NO_VALUES, field) for field in command.reset}
        stored = replace(self.values_of((command.service, command.id)), **defaults)
        requested = command.values

        # The reason and the kind of a drain come from the values that set ``enabled``.
        deciding = stored if requested.enabled is None else requested
        is_drained = deciding.enabled is False
        return OperatorValues(
            weight=stored.weight if requested.weight is None else requested.weight,
            enabled=deciding.enabled,
            meta=stored.meta | requested.meta,
            why=deciding.why if is_drained else "",
            # Whether Eureka clients see the drained instance as DOWN.
            is_down=is_drained and deciding.is_down,
            # A drain that is to survive a reboot stays so until the drain ends.
            is_lasting=is_drained and (stored.is_lasting or requested.is_lasting),
            # A drain counts as inherited from the host until a command sets ``enabled`` itself.
            is_inherited=is_drained and stored.is_inherited and requested.enabled is None,
        )


def overridden(provided: Register, values: OperatorValues) -> Register:
    """Return a registration with an operator's values in place of the provider's."""
    instance = provided.instance
    health = provided.health
    why = provided.why
    cause = provided.cause

    # Use the first weight that is set. The Eureka API can set one only through the metadata.
    weights = values.weight, weight_in(values.meta), instance.weight
    weight = next((candidate for candidate in weights if candidate is not None), None)

    if values.enabled is False:
        health = "draining"
        why = maintenance_why(values.why)
        cause = "maintenance_down" if values.is_down else "maintenance"
    elif values.enabled and cause == "nacos_disabled":
        # An operator can enable an instance that its provider has disabled through the Nacos API.
        # Any other drain stays in effect, because its provider may be shutting down.
        health = "passing"
        why = ""
        cause = ""

    instance = replace(instance, weight=weight, meta=instance.meta | values.meta)
    return Register(instance, provided.session, health, why, cause)
