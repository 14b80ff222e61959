"""Show the stored entries in a diff or an export, without secrets or hidden identities."""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import (
    ConfigurationResult,
)
from waypost._base.protocol.native.declarations import (
    NAMED_KINDS,
    DeclaredService,
    Entry,
    EntryChange,
    EntryKey,
)
from waypost._server.catalog.configuration.declarations import (
    Applier,
    stored_entry,
    stored_keys,
)
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.visible_identities import HIDDEN, VisibleIdentities
from waypost._server.runtime.chunking import cooperatively
from waypost.model import namespace_of

# A `wanted` entry that makes `shown_entry` include the `mtls` setting of a service.
_WITH_MTLS: Final = DeclaredService(mtls="enforced")


async def export(catalog: Catalog, applier: Applier, namespace: str) -> ConfigurationResult:
    """Return the stored entries that an applier may read. The namespace "" selects all."""
    changes = list[EntryChange]()
    entries = dict[EntryKey, Entry]()
    async for key in cooperatively(stored_keys(catalog)):
        kind, name = key
        source = catalog.declarations.sources.get(key)
        is_selected = (
            not namespace
            or (kind in NAMED_KINDS and namespace_of(name) == namespace)
            # Applying the export with --prune would otherwise remove the entry.
            or (source is not None and source.namespace == namespace)
        )
        if not is_selected or not applier.may_read(key):
            continue

        # Export the ``mtls`` setting only for the services that enforce mutual TLS.
        wanted = _WITH_MTLS if name in catalog.enforced else None
        if entry := shown_entry(catalog, key, wanted):
            changes.append(EntryChange(kind, name, "keep", source))
            entries[key] = entry

    warnings = [
        f"The service {name!r} enforces mutual TLS, but is not declared. To keep that in a "
        'file, declare it with mtls = "enforced".'
        async for name in cooperatively(list(catalog.enforced))
        if name not in catalog.declarations.services
        and namespace in ("", namespace_of(name))
        and applier.may_read(("services", name))
    ]
    return ConfigurationResult(changes, Apply(source="").with_entries(entries), warnings)


def describe_changes(
    catalog: Catalog, command: Apply, changes: list[EntryChange]
) -> ConfigurationResult:
    """Return the planned changes, with the stored values of the entries that they affect."""
    wanted = command.entries()
    entries = dict[EntryKey, Entry]()
    for change in changes:
        if change.action == "keep":
            continue
        if entry := shown_entry(catalog, change.key, wanted.get(change.key)):
            entries[change.key] = entry
    return ConfigurationResult(changes, Apply(source="").with_entries(entries))


def shown_entry(catalog: Catalog, key: EntryKey, wanted: Entry | None) -> Entry | None:
    """Return a stored entry without its secrets, or None if it does not exist.

    A service includes its ``mtls`` setting only if the ``wanted`` entry has one too.
    """
    entry = stored_entry(catalog, key, wanted)
    return entry.without_secrets if isinstance(entry, DeclaredService) else entry


def may_review(catalog: Catalog, viewer: Applier, key: EntryKey, wanted: Entry | None) -> bool:
    """Return True if a viewer with a namespace may compare an entry with the stored one."""
    kind, _ = key
    if kind != "identities":
        return viewer.may_read(key)
    entries = wanted, stored_entry(catalog, key, wanted)
    namespace = viewer.grants.namespace
    return all(entry.namespace == namespace for entry in entries if isinstance(entry, Grants))


def with_visible_identities(
    result: ConfigurationResult, visible: VisibleIdentities
) -> ConfigurationResult:
    """Hide the owners of entries, and the names in grants, that the applier may not see."""
    changes = [
        change
        if change.owner is None or visible.shows(change.owner.identity)
        else replace(change, owner=replace(change.owner, identity=HIDDEN))
        for change in result.changes
    ]
    grants = {name: visible.grants_of(each) for name, each in result.stored.identities.items()}
    return replace(result, changes=changes, stored=replace(result.stored, identities=grants))
