"""Store and remove routing rules, and announce changes of rules and call settings.

A routing rule divides a service's calls among its versions. It contains an operator's *split* (the
fixed ``shares`` of the versions), the latest *rollout* of a canary version, and the versions that
were accepted or rejected. ``rollouts`` computes the rules that this module stores.

A rule is independent of its service's instances, so it may precede and outlive them. It also
outlives the identity that wrote it, because a revocation must not move traffic.

Invariant: A service with automatic rollouts has a rule, which remembers its versions.
"""

from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.commands import ActFor, Outcome, Refused, SetRouting
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog import rollouts
from waypost._server.catalog.history import Author
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import ROUTING, Share
from waypost._server.catalog.tables.routing import RuleChange
from waypost.errors import Denied, Rejected
from waypost.model import Instance, InstanceId, ServiceName, is_pickable, is_resolvable
from waypost.model._names import command_argument

RULES_MAX: Final = 4_096
"""The maximum number of rules in an open registry, which has no quotas."""
_AUTOMATIC_BYTES: Final = 2_048
"""The quota charged to an identity that declares automatic rollouts. It covers their rule."""
_CHANGES_PER_ENTRY_MAX: Final = 4
"""The number of changes to one rule after which a log entry stops judging new versions.

Further versions in that entry get no canary. The limit exists because each new version costs a
scan of the service. No deploy brings this many versions at once. The limit opens no loophole, since
a provider can also avoid a canary by omitting its version.
"""
_THE_NODE: Final = ActFor("", 0)
"""The author of the changes that the registry makes by itself. It has no identity."""


def set_routing(catalog: Catalog, command: SetRouting) -> Outcome:
    """Store or remove a rule. The outcome is 1, or 0 if there was nothing to remove."""
    service = command.service
    rules = catalog.routing_rules
    author = catalog.services.author
    before = rules.get(service)
    rule = rule_after(catalog, command)

    if refused := _refusal_of_write(catalog, command, before):
        return refused
    if command.rule is None and rule == before:
        return 0
    if before is None and len(rules) >= RULES_MAX and not catalog.isolates_tenants:
        return Refused(
            Rejected.code,
            f"The registry already has {RULES_MAX} splits and rollouts. Remove those of a retired "
            "service with 'waypost split NAME --remove'.",
        )

    rollout = rule.active_rollout if rule else None
    if rule and rollout and not rollout.has_begun:
        # Only the catalog can tell without a race whether the version has already registered.
        running = _running(catalog, service)
        if rollout.version in running:
            rule = rollouts.begun(rule, running, rollout.since_ms)
    _store(catalog, service, rule, author)
    return 1


def _refusal_of_write(
    catalog: Catalog, command: SetRouting, before: RoutingRule | None
) -> Refused | None:
    """Return a refusal if a command may not replace the stored rule ``before``."""
    service = command.service
    if catalog.identities.is_enforced and catalog.services.author.is_anonymous_client:
        return Refused(Denied.code, "The registry is secured, so this write requires a token.")

    revision = 0 if before is None else before.revision
    if command.cas not in (None, revision):
        return Refused(
            Rejected.code, f"The split of {service!r} has changed in the meantime. Try again."
        )

    # A command without ``cas`` changes the split, which must not happen during a rollout.
    rollout = before.active_rollout if before else None
    if command.cas is None and rollout:
        return Refused(
            Rejected.code,
            f"Version {rollout.version} of {service!r} is being rolled out. Wait for the verdict, "
            f"promote the version, or run 'waypost rollout abort {command_argument(service)}'.",
        )
    return None


def rule_after(catalog: Catalog, command: SetRouting) -> RoutingRule | None:
    """Return the rule that a command would leave, or None if the service would have no rule.

    A command with ``cas``, the expected revision, replaces the whole rule. Any other command only
    sets or removes the shares.
    """
    if command.cas is not None:
        return command.rule

    service = command.service
    before = catalog.rule_of(service)
    if command.rule is not None:
        return replace(before, shares=command.rule.shares)

    # The command removes the split. Keep the rest of the rule if it is still needed.
    keeps_rollout = before.rollout is not None and service in catalog.services.by_name
    if keeps_rollout or catalog.declarations.of(service).automatic:
        return replace(before, shares={})
    return None


def note_declared(catalog: Catalog, service: ServiceName) -> None:
    """Update a service's rule after the current write has changed or removed its declaration."""
    rule = catalog.routing_rules.get(service)
    if catalog.declarations.of(service).automatic:
        # Remember the running versions as accepted, so that only later ones become canaries.
        rule = catalog.rule_of(service)
        versions = list(filter(rule.accepts, _running(catalog, service)))
        _store(catalog, service, rollouts.accepting(rule, versions), Author())

        # If the rule has no owner yet, it counts toward the quota of the declaration's author.
        resource = (ROUTING, service)
        author = catalog.services.author.name
        if not catalog.owners.owner_of(resource) and author in catalog.identities.by_name:
            catalog.owners.put(resource, Share(author, bytes=_AUTOMATIC_BYTES))
    elif rule is not None and not (rule.shares or rule.rollout):
        _store(catalog, service, None, Author())


def note_version(catalog: Catalog, instance: Instance) -> None:
    """Judge the version of an instance that is about to be stored. Its service must have a rule."""
    service = instance.service
    version = instance.version
    rule = catalog.routing_rules[service]
    declared = catalog.declarations.of(service)
    has_rollouts = declared.automatic or rule.rollout is not None
    if not has_rollouts or not rollouts.is_new(rule, version):
        return
    if catalog.applied.rerouted.count(service) >= _CHANGES_PER_ENTRY_MAX:
        return

    running = _running(catalog, service, without=instance.id)
    for next_rule in rollouts.after_registration(rule, version, running, declared, catalog.now_ms):
        _store(catalog, service, next_rule, Author())


def review_canaries(catalog: Catalog) -> None:
    """Judge the automatic canaries that the current log entry has made healthy for the first time.

    Call this after ``timeouts.review``. A healthy canary makes that function fail the timed-out
    checks of the other instances, which then no longer count as usable here.
    """
    rules = catalog.routing_rules
    waiting: dict[ServiceName, str] = {}  # The canary versions that have not been healthy yet.
    for service in catalog.applied.changed:
        rollout = rules[service].active_rollout if service in rules else None
        if rollout is not None and rollout.may_skip:
            waiting[service] = rollout.version
    if not waiting:
        return

    # Only the changed instances are read, so that a large service is scanned just once.
    for change in catalog.applied.entry.unpacked(waiting):
        service = change.record.instance.service
        record = catalog.find(service, change.record.instance.id)
        if record and is_pickable(record) and record.instance.version == waiting.get(service):
            version = waiting.pop(service)
            usable = filter(is_resolvable, catalog.records(service))
            is_alone = all(other.instance.version == version for other in usable)
            rule = rollouts.after_first_health(rules[service], catalog.now_ms, is_alone=is_alone)
            _store(catalog, service, rule, Author())


def _running(catalog: Catalog, service: ServiceName, without: InstanceId = "") -> rollouts.Running:
    """Count the healthy instances of each running version, ignoring the instance ``without``."""
    running = Counter[str]()
    for record in catalog.records(service):
        if record.health != "draining" and record.instance.id != without:
            # A version without healthy instances is listed too.
            running[record.instance.version] += 1 if is_pickable(record) else 0
    return running


def _store(catalog: Catalog, service: ServiceName, rule: RoutingRule | None, by: Author) -> None:
    """Store a rule, or remove it if ``rule`` is None. Announce the change and record it.

    An empty ``Author()`` means that the registry has made the change by itself.
    """
    rules = catalog.routing_rules
    before = catalog.rule_of(service).for_history()
    if rule is None:
        del rules[service]
        catalog.owners.release((ROUTING, service))
    else:
        rule = replace(rule, revision=catalog.revision)
        rules[service] = rule
    announce(catalog, service)
    _record_change(catalog, service, before, rule, by)


def _record_change(
    catalog: Catalog,
    service: ServiceName,
    before: RoutingRule,
    rule: RoutingRule | None,
    by: Author,
) -> None:
    """Add a change to the rule history. ``before`` is the old rule in its form for the history."""
    applied = catalog.applied
    after = (rule or RoutingRule()).for_history()
    looks_unchanged = by.is_node and replace(before, revision=after.revision) == after
    if looks_unchanged:
        return  # The registry has only changed fields that the history does not show.
    if after.rollout == before.rollout and not after.active_rollout:
        after = replace(after, rollout=None)  # The change is not about that earlier rollout.

    time_ms = applied.entry.wall_ms or catalog.now_ms
    recorded = None if rule is None else after
    catalog.rule_history.add(RuleChange(catalog.revision, time_ms, service, by, recorded))
    if by.is_node:
        # Report the change like a write of one command, whose outcome 1 means "changed".
        applied.attributed.append((_THE_NODE, [SetRouting(service, recorded)], [1]))


@contextmanager
def recording_call_settings(catalog: Catalog, service: ServiceName) -> Generator[None]:
    """Add any change of the call settings in the ``with`` block to the history."""
    before = catalog.call_settings(service)
    yield
    calls = catalog.call_settings(service)
    if calls == before:
        return
    time_ms = catalog.applied.entry.wall_ms or catalog.now_ms
    author = catalog.services.author
    catalog.rule_history.add(
        RuleChange(catalog.revision, time_ms, service, author, rule=None, calls=calls)
    )


def announce(catalog: Catalog, service: ServiceName) -> None:
    """Make the watchers of a service read its rule and settings again."""
    catalog.services.touch(service, catalog.revision)
    catalog.applied.rerouted.append(service)
