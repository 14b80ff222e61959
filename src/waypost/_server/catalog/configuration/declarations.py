"""Apply a configuration, which changes all of its entries or none.

``plan`` decides on the changes or refuses them, without modifying the catalog. ``apply`` carries a
plan out, and ``waypost diff`` shows it.

An entry belongs to the source that has created it and to the client that has applied that source,
which an ``EntrySource`` records with the namespace. Only they can change or prune it. An admin may
act for any such client, and take entries over. An entry that already has the wanted value keeps its
source, so applying an export changes nothing.

A plan gives each entry one action:

- "add", "change" and "remove" modify the entry.
- "keep" leaves an entry that already has the wanted value.
- "take" changes only the source of such an entry.
- "stale" leaves an entry that is no longer in its source, but is not pruned.
"""

from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.identities import (
    EVERYTHING,
    IDENTITIES_MAX,
    IMPLIED,
    OPERATOR,
    Grants,
    Identity,
)
from waypost._base.protocol.access.trust_rules import TrustRule, oldest_first, rule_name_of
from waypost._base.protocol.native.commands import (
    Apply,
    Outcome,
    PurgeRevoked,
    Refused,
    SetMutualTls,
)
from waypost._base.protocol.native.declarations import (
    NAMED_KINDS,
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryAction,
    EntryChange,
    EntryKey,
    EntrySource,
    key_text,
)
from waypost._server.catalog.access import identities, trust_rules
from waypost._server.catalog.access.grants import may_view
from waypost._server.catalog.access.permissions import may_declare
from waypost._server.catalog.routing import rules
from waypost._server.catalog.routing.rules import announce, note_declared, recording_call_settings
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import DECLARATION, Resource
from waypost.errors import Denied, Invalid, Rejected

# The maximum number of services, workers and jobs in an open registry, which has no quotas.
DECLARATIONS_MAX: Final = 4_096

# The effect on the number of entries, for each action that changes an entry's value.
_GROWTH: Final = {"add": 1, "change": 0, "remove": -1}


class Applier(NamedTuple):
    identity: str  # The name under which the client is authenticated, or "" if it is anonymous.
    grants: Grants

    def may_read(self, key: EntryKey) -> bool:
        kind, name = key
        service = name if kind in NAMED_KINDS else ""
        return may_view(self.grants, service) or may_declare(self.grants, key)

    def source_of(self, command: Apply) -> EntrySource:
        return EntrySource(command.source, command.namespace, self.identity)

    def acts_for(self, source: EntrySource) -> bool:
        """Return True for an admin, the identity of the source, or a source without one."""
        return self.grants.admin or source.identity in ("", self.identity)

    def owns(self, source: EntrySource, command: Apply) -> bool:
        """Return True if a command may change a source's entries without taking them over."""
        return source.name == command.source and self.acts_for(source)

    def may_take(self, source: EntrySource) -> bool:
        """Return True if the applier may take over the entries of a source.

        An admin and the source's identity may. A source named "for NAME" also offers its entries to
        the identity NAME.
        """
        is_offered = source.name == f"for {self.identity}"
        return self.grants.admin or source.identity == self.identity or is_offered


def apply(catalog: Catalog, command: Apply) -> Outcome:
    """Apply a configuration. The outcome is the number of entries that were written."""
    author = catalog.services.author
    sources = catalog.declarations.sources
    applier = applier_of(catalog, author.name)
    planned = plan(catalog, command, applier)
    if isinstance(planned, Refused):
        return planned

    changes = [change for change in planned if change.is_write]
    wanted = command.entries()
    for change in changes:
        key = change.key
        entry = wanted.get(key)
        if entry is None:  # The entry is pruned.
            del sources[key]
            catalog.owners.release(resource_of(key))
            _remove(catalog, key)
        else:
            source = sources.get(key)
            if source is None or command.takes_over:
                source = applier.source_of(command)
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
            # The setting ``mtls`` is not stored with the declaration, but by ``set_mutual_tls``.
            with recording_call_settings(catalog, name):
                table.services[name] = replace(entry, source=source.name, mtls=None)
            if entry.mtls is not None:
                rules.set_mutual_tls(catalog, SetMutualTls(name, entry.mtls == "enforced"))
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
    identities.review_holders(catalog, before)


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


def applier_of(catalog: Catalog, name: str) -> Applier:
    """Return the rights of an identity, or those of an anonymous client if the name is empty."""
    table = catalog.identities
    is_open = catalog.mode == "open"
    identity = table.by_name.get(name)
    grants = Grants() if identity is None else identity.grants

    # In an open registry, every client may operate all services. Until the registry has an admin,
    # every client also counts as one.
    if name == OPERATOR or (is_open and not table.has_admin):
        grants = Grants(admin=True)
    elif is_open or not name:
        grants = replace(grants, operate=(EVERYTHING,))
    return Applier(name, grants)


def stored_keys(catalog: Catalog) -> list[EntryKey]:
    """Return the key of every entry. The trust rules are in the order of their priority."""
    table = catalog.declarations
    access = catalog.identities
    keys: list[EntryKey] = [("services", name) for name in table.services]
    keys.extend(("workers", name) for name in table.workers)
    keys.extend(("jobs", name) for name in table.jobs)
    keys.extend(("identities", name) for name in access.by_name if not rule_name_of(name))
    keys.extend(("trust", rule.name) for rule in oldest_first(access.rules.values()))
    return keys


def stored_entry(catalog: Catalog, key: EntryKey, wanted: Entry | None) -> Entry | None:
    """Return the value of an entry in the form that a configuration has, or None.

    The result is meant to be compared with the ``wanted`` entry, so it lacks the fields that the
    registry has added. A service has the key ``mtls`` only if ``wanted`` has it too.
    """
    kind, name = key
    match kind:
        case "services":
            service = catalog.declarations.services.get(name)
            if service and isinstance(wanted, DeclaredService) and wanted.mtls is not None:
                mtls = "enforced" if name in catalog.enforced else "optional"
                service = replace(service, mtls=mtls)
            # ``as_written`` omits the fields that say where the declaration came from.
            return None if service is None else service.as_written
        case "workers":
            return catalog.declarations.workers.get(name)
        case "jobs":
            return catalog.declarations.jobs.get(name)
        case "identities":
            identity = catalog.identities.by_name.get(name)
            return None if identity is None else identity.grants
        case "trust":
            rule = catalog.identities.rules.get(name)
            if rule is None:
                return None
            # The claims are pairs of a name and a glob, whose order and repetition have no meaning.
            return replace(rule.without_catalog_state, claims=tuple(sorted(set(rule.globs))))


def plan(catalog: Catalog, command: Apply, applier: Applier) -> list[EntryChange] | Refused:
    """Return the effect of a command on its entries and on the stale ones, or a refusal."""
    wanted = command.entries()
    changes = list[EntryChange]()
    for key, entry in wanted.items():
        change = _plan_entry(catalog, command, applier, key, entry)
        if isinstance(change, Refused):
            return change
        changes.append(change)

    changes += _plan_stale(catalog, command, applier, wanted)

    refused = _refusal_of_names(catalog, changes) or _refusal_of_result(catalog, command, changes)
    return refused or changes


def _plan_entry(
    catalog: Catalog, command: Apply, applier: Applier, key: EntryKey, entry: Entry
) -> EntryChange | Refused:
    if not may_declare(applier.grants, key):
        return _refused(key, Refused(Denied.code, _needed_grant(key)))

    owner = catalog.declarations.sources.get(key)
    if command.takes_over and owner is not None:
        refusal = _refusal_of_takeover(catalog, command, applier, key, owner)
        if refusal is not None:
            return refusal

    before = stored_entry(catalog, key, entry)
    written = entry.as_written if isinstance(entry, DeclaredService) else entry
    is_unchanged = written == before

    # A takeover rewrites the whole ``EntrySource``, so it has an effect even if only the namespace
    # or the identity differs. The change names the previous owner.
    if is_unchanged and command.takes_over and owner != applier.source_of(command):
        return EntryChange(*key, "take", owner)

    # Any other change names the owner only if that is someone else.
    other_owner = owner if owner is not None and not applier.owns(owner, command) else None
    if is_unchanged:
        return EntryChange(*key, "keep", other_owner)
    if other_owner is not None and not command.takes_over:
        return _refused(key, _conflict(command, other_owner, applier))
    return EntryChange(*key, "add" if before is None else "change", other_owner)


def _refusal_of_takeover(
    catalog: Catalog, command: Apply, applier: Applier, key: EntryKey, owner: EntrySource
) -> Refused | None:
    """Return a refusal if a command must not take an entry over from its present owner."""
    if not applier.may_take(owner):
        return _refused(key, _conflict(command, owner, applier))
    if owner.name != command.source:
        return _refusal_of_deployed(catalog, key)
    return None


def _plan_stale(
    catalog: Catalog, command: Apply, applier: Applier, wanted: Container[EntryKey]
) -> Iterator[EntryChange]:
    """Yield the effect of a command on the entries that its source no longer has."""
    sources = catalog.declarations.sources
    of_source = [key for key, source in sources.items() if source.name == command.source]
    for key in sorted(of_source):
        if key in wanted or not may_declare(applier.grants, key):
            continue

        # One source can be applied to several namespaces. Its services, workers and jobs in another
        # namespace are not missing from this command, so they are not stale.
        kind, _ = key
        source = sources[key]
        is_in_namespace = source.namespace == command.namespace
        if kind in NAMED_KINDS and not is_in_namespace:
            continue

        is_own = is_in_namespace and applier.acts_for(source)
        action: EntryAction = "remove" if is_own and command.prunes else "stale"
        yield EntryChange(*key, action, None if is_own else source)


def _refusal_of_deployed(catalog: Catalog, key: EntryKey) -> Refused | None:
    """Return a refusal if an entry's source still runs its program, which would then run twice."""
    kind, name = key
    source_name = catalog.declarations.sources[key].name
    stored = catalog.applications.get(source_name)  # The record of what a deploy has started.
    if stored is None or kind not in NAMED_KINDS:
        return None

    for program in stored.record.programs.values():
        if program.service == name and program.machines:
            message = (
                f"{source_name!r} still runs this program. First deploy {source_name!r} without "
                "it, or end that application with 'waypost deploy --remove'."
            )
            return _refused(key, Refused(Rejected.code, message))
    return None


def _refusal_of_names(catalog: Catalog, changes: list[EntryChange]) -> Refused | None:
    """Return a refusal if a name would be of two kinds, such as a service and a worker."""
    actions = {change.key: change.action for change in changes}
    for (kind, name), action in actions.items():
        if action != "add" or kind not in NAMED_KINDS:
            continue
        others: list[EntryKey] = [
            (other_kind, name) for other_kind in NAMED_KINDS if other_kind != kind
        ]
        for other in others:
            exists = other in actions or other in catalog.declarations.sources
            if exists and actions.get(other) != "remove":
                message = f"The name is also that of {key_text(other)}. Rename or prune one."
                return _refused((kind, name), Refused(Rejected.code, message))

        if kind != "services" and name in catalog.services.by_name:
            message = "A service of this name has instances. Stop them, or choose another name."
            return _refused((kind, name), Refused(Rejected.code, message))
    return None


def _needed_grant(key: EntryKey) -> str:
    kind, name = key
    if kind in ("identities", "trust"):
        return (
            "Only an admin may add or change an identity, its grants or a trust rule. Let an admin "
            "apply this change."
        )
    return f"The entry needs the grant 'operate' for {name!r}. Ask an admin for that grant."


def _conflict(command: Apply, source: EntrySource, applier: Applier) -> Refused:
    owner = f"the source {source.name!r}"
    if source.name == command.source:
        owner = f"the identity {source.identity!r}, which has applied a source of the same name"
    fix = "pass --take-over" if applier.may_take(source) else "ask its owner to hand it over"
    return Refused(Rejected.code, f"The entry belongs to {owner}. Change it there, or {fix}.")


def _refused(key: EntryKey, refused: Refused) -> Refused:
    return Refused(refused.code, f"{key_text(key)}: {refused.message}")


def _refusal_of_result(
    catalog: Catalog, command: Apply, changes: list[EntryChange]
) -> Refused | None:
    """Return a refusal if the state after all changes would break a rule of the catalog."""
    tally = _Tally(catalog, command)
    # Count the removals first, so that they make room for the additions.
    removed_first = sorted(changes, key=lambda change: change.action != "remove")
    for change in removed_first:
        refused = tally.count(change)
        if refused is not None:
            return _refused(change.key, refused)

    enforced = (name for name, service in command.services.items() if service.mtls == "enforced")
    if len({*catalog.enforced, *enforced}) > rules.ENFORCED_MAX:
        return rules.TOO_MANY

    if tally.non_admins:
        return _refusal_of_losing_admins(catalog, command, tally.non_admins)
    return None


def _refusal_of_losing_admins(
    catalog: Catalog, command: Apply, non_admins: set[str]
) -> Refused | None:
    """Return a refusal if no admin would remain once ``non_admins`` are not admins."""
    table = catalog.identities
    with_new_grants = (
        replace(table.by_name[name], grants=grants)
        for name, grants in command.identities.items()
        if name in table.by_name
    )
    last_admin = identities.last_admin(table, non_admins, with_new_grants)
    if last_admin:
        return _refused(("identities", last_admin), identities.only_admin(last_admin))
    return None


class _Tally:
    """Follows the changes of a plan one by one, and checks them against the catalog's limits."""

    def __init__(self, catalog: Catalog, command: Apply) -> None:
        table = catalog.declarations
        self._command = command
        self._has_quotas = catalog.isolates_tenants
        self._declaration_count = len(table.services) + len(table.workers) + len(table.jobs)
        self._identity_count = len(catalog.identities.by_name)
        self._rules = catalog.identities.rules | command.trust

        # The identities that the changes remove, or write without the admin grant.
        self.non_admins = set[str]()

    def count(self, change: EntryChange) -> Refused | None:
        """Count one change, and return a refusal if it is not allowed."""
        growth = _GROWTH.get(change.action)
        if growth is None:  # The entry's value does not change.
            return None
        if change.kind == "trust":
            return self._count_rule(change.name, growth)
        if change.kind == "identities":
            return self._count_identity(change.name, growth)
        return self._count_declaration(growth)

    def _count_rule(self, name: str, growth: int) -> Refused | None:
        if growth < 0:
            del self._rules[name]
            return None
        return trust_rules.refusal_of_rule(self._rules[name], self._rules)

    def _count_identity(self, name: str, growth: int) -> Refused | None:
        if growth < 0 or not self._command.identities[name].admin:
            self.non_admins.add(name)
        self._identity_count += growth
        if growth > 0 and self._identity_count > IDENTITIES_MAX:
            return identities.TOO_MANY
        return None

    def _count_declaration(self, growth: int) -> Refused | None:
        if self._has_quotas:
            return None
        self._declaration_count += growth
        if growth > 0 and self._declaration_count > DECLARATIONS_MAX:
            message = f"The registry already has {DECLARATIONS_MAX} declarations. Prune some."
            return Refused(Invalid.code, message)
        return None


def resource_of(key: EntryKey) -> Resource:
    """Return the name under which an entry counts toward a quota."""
    return DECLARATION, ".".join(key)
