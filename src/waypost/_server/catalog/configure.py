"""Apply a configuration, which changes all of its entries or none.

An *entry* is a declared service, worker or job, an identity's grants, or a trust rule. Its *source*
is the name of the configuration that it belongs to. ``declarations.plan`` decides on the changes or
refuses them, and this module carries them out. The action "take" changes only an entry's source.
"""

from msgspec.structs import replace

from waypost._protocol.access.identities import IMPLIED, Grants, Identity
from waypost._protocol.access.trust_rules import TrustRule
from waypost._protocol.native.commands import Apply, Outcome, PurgeRevoked, Refused, SetMutualTls
from waypost._protocol.native.declarations import (
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryChange,
    EntryKey,
    EntrySource,
)
from waypost._server.catalog import enforcement, identities, trust_rules
from waypost._server.catalog.declarations import applicant_of, plan, resource_of
from waypost._server.catalog.holders import review_holders
from waypost._server.catalog.routing import announce, note_declared, recording_call_settings
from waypost._server.catalog.state import Catalog


def apply(catalog: Catalog, command: Apply) -> Outcome:
    """Apply a configuration. The outcome is the number of entries that were written."""
    author = catalog.services.author
    sources = catalog.declarations.sources
    applicant = applicant_of(catalog, author.name)
    planned = plan(catalog, command, applicant)
    if isinstance(planned, Refused):
        return planned

    changes = [change for change in planned if change.is_write]
    wanted = command.entries()
    for change in changes:
        key = change.key
        entry = wanted.get(change.key)
        if entry is None:  # The entry is pruned.
            del sources[key]
            catalog.owners.release(resource_of(key))
            _remove(catalog, key)
        else:
            source = sources.get(key)
            if source is None or command.takes_over:
                source = applicant.source_of(command)
                sources[key] = source
            _store(catalog, change, entry, source)
        catalog.applied.configured.append((author, command.source, change, entry))
        if change.kind in ("workers", "jobs"):
            # If a service of this name has crashed earlier, stop reporting that service as down.
            catalog.crashes.pop(change.name, None)
            catalog.applied.ran.append(change.name)  # Report the worker or job as changed.

    kinds = {change.kind for change in changes if change.action != "take"}
    if "trust" in kinds:
        trust_rules.purge_revoked(catalog, PurgeRevoked())
    if kinds & {"identities", "trust"}:
        identities.access_changed(catalog)

    services = [change.name for change in changes if change.kind == "services"]
    for service in services:
        note_declared(catalog, service)
    for service in sorted(services):
        announce(catalog, service)
    return len(changes)


def _store(catalog: Catalog, change: EntryChange, entry: Entry, source: EntrySource) -> None:
    name = change.name
    table = catalog.declarations
    match entry:
        case DeclaredService():
            # The setting ``mtls`` is not stored with the declaration, but by ``enforcement``.
            with recording_call_settings(catalog, name):
                table.services[name] = replace(entry, source=source.name, mtls=None)
            if entry.mtls is not None:
                enforcement.set_mutual_tls(catalog, SetMutualTls(name, entry.mtls == "enforced"))
        case DeclaredWorker():
            table.workers[name] = entry
        case DeclaredJob():
            table.jobs[name] = entry
        case Grants() if change.action != "take":
            _set_grants(catalog, name, entry)
        case TrustRule() if change.action != "take":
            trust_rules.store_rule(catalog, entry)
        case _:
            pass


def _set_grants(catalog: Catalog, name: str, grants: Grants) -> None:
    """Create an identity without a token, or change its grants and keep its tokens."""
    generation = catalog.next_serial()
    before = catalog.identities.by_name.get(name)
    if before is None:
        before = Identity(name, grants, generation=0, stamp=catalog.stamp())
    catalog.identities.put(replace(before, grants=grants, generation=generation))
    review_holders(catalog, before)


def _remove(catalog: Catalog, key: EntryKey) -> None:
    kind, name = key
    match kind:
        case "services":
            with recording_call_settings(catalog, name):
                del catalog.declarations.services[name]
        case "workers":
            del catalog.declarations.workers[name]
            catalog.declarations.runs.pop(name, None)
        case "jobs":
            del catalog.declarations.jobs[name]
            catalog.declarations.runs.pop(name, None)
        case "identities" if name in IMPLIED:
            # Deleting a built-in identity would restore its default grants, so clear them instead.
            _set_grants(catalog, name, Grants())
        case "identities":
            identities.remove_identity(catalog, name)
        case "trust":
            trust_rules.remove_rule(catalog, name)
