"""Limit the results of a diagnostic query to a namespace, and to what the principal may see."""

from collections.abc import Callable

from msgspec.structs import replace

from waypost._base.protocol.native.diagnostics import (
    PastCallSettings,
    PastChange,
    PastChanges,
    PastSplit,
)
from waypost._client.settings.variables import NO_NAMESPACE
from waypost._server.catalog.access.grants import may_inspect
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    visible_identities,
)
from waypost._server.registry.auth.visible_identities import HIDDEN, VisibleIdentities
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.model import namespace_of


def principal_may_inspect(service: str) -> bool:
    return may_inspect(effective_identity(PRINCIPAL.get()), service)


def is_in_namespace(namespace: str, name: str) -> bool:
    """Return True if the service ``name`` is in a namespace. An empty namespace matches all."""
    return namespace in ("", namespace_of(name) or NO_NAMESPACE)


def consumer_names(registry: NodeRegistry) -> Callable[[str], str]:
    """Return a function that hides the names of consumers that the principal may not see."""
    shows = registry.visible().catalog.shows
    identities = registry.node.catalog.identities.by_name
    shows_identity = visible_identities(registry.node).shows

    def is_shown(consumer: str) -> bool:
        # A consumer is named after its service or its identity, whose name has no namespace.
        identity = identities.get(consumer)
        if identity is None or not identity.grants.namespace:
            return shows(consumer)
        in_namespace = f"{identity.grants.namespace}/{consumer}"
        return shows_identity(consumer) and shows(in_namespace)

    return lambda consumer: consumer if is_shown(consumer) else HIDDEN


def with_visible_authors(page: PastChanges, visible: VisibleIdentities) -> PastChanges:
    """Hide the authors and the witnesses in a history that the principal may not see."""

    def masked[Event: (PastChange, PastSplit, PastCallSettings)](event: Event) -> Event:
        return event if visible.shows(event.by) else replace(event, by=HIDDEN, address="")

    def with_witnesses(event: PastSplit) -> PastSplit:
        rollout = event.split.rollout
        if rollout is None:
            return event
        plan = replace(rollout.plan, witnesses=tuple(map(visible.name_of, rollout.plan.witnesses)))
        decided_by = tuple(map(visible.name_of, rollout.decided_by))
        rollout = replace(rollout, plan=plan, decided_by=decided_by)
        return replace(event, split=replace(event.split, rollout=rollout))

    return replace(
        page,
        changes=[masked(change) for change in page.changes],
        splits=[with_witnesses(masked(split)) for split in page.splits],
        call_settings=[masked(change) for change in page.call_settings],
    )
