"""Set and list an operator's values for instances, and distinguish operators from providers.

Consul and Eureka have one request for two purposes. An operator sends it to begin maintenance, and
a provider sends it for itself before it stops. Only the operator's request begins maintenance,
because the provider does not undo its request after a restart.

An override remains for a limited time after its instance is gone.
"""

from collections.abc import AsyncIterator
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.identities import OPERATOR
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    DrainHost,
    OperatorValues,
    Override,
    OverrideField,
    Register,
)
from waypost._base.protocol.native.provider_wire import Drained
from waypost._base.protocol.overrides import (
    REASON_CHARS_MAX,
    HostDrain,
    InstanceOverride,
    OverrideList,
    is_maintenance,
)
from waypost._base.protocol.routing.fallbacks import (
    NO_FALLBACK,
    Fallback,
    drain_warning,
    fallback_of,
)
from waypost._server.catalog.access.grants import may_operate, may_request
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.instances.overrides import expiry_ms
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.overrides import NO_VALUES, overridden
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    require,
    require_request,
)
from waypost._server.registry.auth.token_expiry import left_ms
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.reads.offers import offers_of
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.errors import Invalid
from waypost.model import (
    AS_OF_KEY,
    MTLS_KEY,
    NACOS_NAME_KEY,
    NO_PORT,
    NOTES_KEY,
    SITE_KEY,
    Instance,
    InstanceKey,
    Revision,
    is_malformed_ipv4,
    validate_host,
    validate_instance,
    validate_service,
)
from waypost.model._names import validate_namespace

# The maximum size of a list. It fits about 8,000 overrides without metadata.
LISTED_BYTES_MAX: Final = 1 << 20

# The metadata keys that hold the registry's own data, which an operator may not override.
_RESERVED_KEYS: Final = frozenset((AS_OF_KEY, MTLS_KEY, NACOS_NAME_KEY, NOTES_KEY, SITE_KEY))


class OverrideOperations:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    async def change(
        self,
        service: str,
        instance_id: str,
        values: OperatorValues,
        reset: tuple[OverrideField, ...] = (),
    ) -> Revision:
        """Set an operator's values above the provider's, after removing the fields in ``reset``."""
        command = Override(service, instance_id, values, reset)
        require(command)

        await self._node.barrier()
        validate_override(self._node.catalog, command)
        done = await self._registry.write_setting([command])
        unwrap(done.outcomes[0])
        return done.revision

    def is_from_operator(self, key: InstanceKey, *, looks_like_provider: bool) -> bool:
        """Return True if the current request is from an operator, not the instance's provider.

        A sender that may not operate the service is the provider. One that may, and whose identity
        did not register the instance, is an operator. In the remaining cases, which include a
        request without a token, ``looks_like_provider`` decides.
        """
        catalog = self._node.catalog
        principal = PRINCIPAL.get()
        service, _ = key
        if not _may_operate(service):
            return False

        share = catalog.owners.owned.get(key)
        # The catalog records no owner for the instances that an operator token registers.
        registrant = OPERATOR if share is None else share.owner
        if principal is not None and principal.identity.name not in (registrant, ANYONE):
            return True
        return not looks_like_provider

    async def drain(self, key: InstanceKey, reason: str, deadline_ms: int) -> Drained:
        """Drain a registered instance as an operator, and wait for the watchers of its service."""
        require(Override(*key, NO_VALUES))
        await self._node.barrier()
        self._registry.visible().record(*key)  # Raises if only an override of the instance remains.
        await self.change(*key, OperatorValues(enabled=False, why=reason, is_lasting=True))
        drained = await self._registry.confirm_drain(*key, deadline_ms)
        service, _ = key
        return replace(drained, warning=drain_warning(service, await self.fallback_without(key)))

    async def fallback_without(self, key: InstanceKey) -> Fallback:
        """Return where a service's calls go without one instance. The caller checks the grants."""
        service, instance_id = key

        async def at(catalog: Catalog, omitted: str = "") -> Fallback:
            entry = catalog.services.by_name.get(service)
            rows = dict(entry.rows) if entry else {}
            rows.pop(omitted, None)
            rule = catalog.routing(service)
            return fallback_of(await in_slices(offers_of(rule, rows.values())), rule)

        fallback = await at(self._node.catalog, instance_id)
        if fallback.kind not in ("", "canary"):  # In the other cases, calls stay at this site.
            for site in self._registry.other_sites():
                if not site.unready_reason and await at(site.catalog) == NO_FALLBACK:
                    return NO_FALLBACK
        return fallback

    async def begin_maintenance(self, key: InstanceKey, reason: str) -> None:
        """Drain an instance as an operator, without a wait. A long reason is truncated."""
        await self.change(*key, OperatorValues(enabled=False, why=reason[:REASON_CHARS_MAX]))

    async def end_maintenance(self, key: InstanceKey) -> None:
        """End an instance's maintenance, if it has one.

        Do nothing for a token that may only register the service. Providers often enable
        themselves when they start, which must not undo an operator's request.
        """
        await self._node.barrier()
        service, _ = key
        catalog = self._node.catalog
        record = catalog.find(*key)
        if record is None:
            is_disabled = catalog.overrides.values_of(key).enabled is False
        else:  # Maintenance from the Eureka API is only in the record.
            is_disabled = is_maintenance(record.cause)
        if is_disabled and _may_operate(service):
            await self.change(*key, NO_VALUES, ("enabled",))

    async def listed(self, service: str) -> OverrideList:
        """Return the visible overrides of a service, or of all services if the name is empty."""
        self._node.admit("list")
        if service:
            require_request(wire.RESOLVE, "resolve", service)

        shows = self._registry.visible().catalog.shows
        table = self._node.catalog.overrides
        keys = list[InstanceKey]()
        async for key in cooperatively(list(table.layers)):
            name, _ = key
            if service in ("", name) and shows(name):
                keys.append(key)

        hosts = list[HostDrain]()
        size = 0
        async for drain in self._visible_hosts(service):
            size += len(msgspec.json.encode(drain))
            if size > LISTED_BYTES_MAX:
                return OverrideList([], has_more=True, hosts=hosts)
            hosts.append(drain)

        overrides = list[InstanceOverride]()
        async for key in cooperatively(await sorted_cooperatively(keys)):
            values = table.values_of(key)
            expires_in_ms = self._expires_in_ms(key)
            has_expired = expires_in_ms == 0
            if values == NO_VALUES or has_expired:
                continue

            name, instance_id = key
            host = table.layers[key].host
            override = InstanceOverride(
                service=name,
                id=instance_id,
                host=host,
                weight=values.weight,
                enabled=values.enabled,
                why=values.why,
                meta=dict(values.meta),
                expires_in_ms=expires_in_ms,
                is_host_drained=bool(table.drains_of(host, name)),
            )

            size += len(msgspec.json.encode(override))
            if size > LISTED_BYTES_MAX:
                return OverrideList(overrides, has_more=True, hosts=hosts)
            overrides.append(override)
        return OverrideList(overrides, has_more=False, hosts=hosts)

    async def _visible_hosts(self, service: str) -> AsyncIterator[HostDrain]:
        """Yield the drains of hosts that cover a service, or all of them if the name is empty."""
        table = self._node.catalog.overrides
        identity = effective_identity(PRINCIPAL.get())

        async for key in cooperatively(await sorted_cooperatively(list(table.hosts))):
            host, _namespace, drained_service = key
            drain = table.hosts.get(key)
            if drain is None or (service and key not in table.drains_of(host, service)):
                continue

            # A drain reveals an address, which may belong to the instances of another tenant.
            may_resolve = may_request(identity, wire.RESOLVE, drained_service)
            if may_resolve or may(identity, DrainHost(*key)):
                yield HostDrain(*key, drain.why)

    def _expires_in_ms(self, key: InstanceKey) -> int | None:
        """Return the time until an override expires, or None while its instance is registered.

        The result can be 0, because only the next log entry frees an expired override.
        """
        if key not in self._node.catalog.overrides.gone:
            return None
        # ``left_ms`` never returns less than 1. Subtract that, so that a past deadline gives 0.
        return left_ms(self._node, expiry_ms(self._node.catalog, key)) - 1


def validate_override(catalog: Catalog, command: Override) -> None:
    """Raise ``Invalid`` if a value is invalid, alone or together with the instance's values."""
    values = command.values
    if reserved := _RESERVED_KEYS.intersection(values.meta):
        raise Invalid(
            f"The metadata key {min(reserved)!r} is reserved. Use another key.", field="meta"
        )
    if values.why and values.enabled is not False:
        raise Invalid(
            "Only a disabled instance has a reason. Set 'enabled' to false, or omit 'why'.",
            field="why",
        )
    _validate_reason(values.why)

    # Validate the instance that the override would produce. If the instance is not registered, a
    # placeholder takes its place.
    record = catalog.find(command.service, command.id)
    placeholder = Instance(command.service, command.id, "localhost", NO_PORT)
    registration = Register(placeholder if record is None else record.instance)
    validate_instance(overridden(registration, values).instance)


def validate_host_drain(command: DrainHost) -> DrainHost:
    """Return a command with canonical names, or raise ``Invalid``."""
    # A stored drain can always be lifted, even if its host would now be refused.
    if command.is_drained or not is_malformed_ipv4(command.host):
        validate_host(command.host)
    _validate_reason(command.why)
    if command.namespace and command.service:
        raise Invalid(
            "The drain names both a namespace and a service. Omit one of them.", field="namespace"
        )

    namespace = validate_namespace(command.namespace) if command.namespace else ""
    service = validate_service(command.service) if command.service else ""
    return replace(command, namespace=namespace, service=service)


def _validate_reason(why: str) -> None:
    if len(why) > REASON_CHARS_MAX:
        raise Invalid(
            f"The reason has {len(why)} characters, but the limit is {REASON_CHARS_MAX}. "
            "Shorten it.",
            field="why",
        )


def _may_operate(service: str) -> bool:
    return may_operate(effective_identity(PRINCIPAL.get()), service)
