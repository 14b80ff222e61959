"""Store and remove routing rules, enforce mutual TLS, and announce these changes.

There are two kinds of ``SetRouting`` command:

- With ``cas`` (compare-and-set), it replaces the whole rule, provided that the stored rule still
  has the revision ``cas``.
- Without ``cas``, it only sets the split, or removes the split if the command has no rule.

A rule is independent of its service's instances, so it may precede and outlive them. It also
outlives the identity that wrote it, because a revocation must not move traffic.

The enforcement of mutual TLS is independent of the service's declaration, so a file that omits the
setting cannot end it.

Invariant: A service with automatic rollouts has a rule, which remembers its versions.
"""

from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.mutual_tls import has_mutual_tls
from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    Outcome,
    Refused,
    SetMutualTls,
    SetRouting,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import Author
from waypost._server.catalog.routing import rollouts
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import ROUTING, Share
from waypost._server.catalog.tables.routing import RuleChange
from waypost.errors import Denied, Invalid, Rejected
from waypost.model import Instance, InstanceId, ServiceName, is_pickable, is_resolvable
from waypost.model._names import command_argument

RULES_MAX: Final = 4_096  # The maximum number of rules in an open registry, which has no quotas.

# The quota charged to an identity that declares automatic rollouts. It covers their rule.
_AUTOMATIC_BYTES: Final = 2_048

# After this many changes to one rule, a log entry stops judging new versions, and its further
# versions get no canary. The limit exists because each new version costs a scan of the service. No
# deploy brings this many versions at once. The limit opens no loophole, since a provider can also
# avoid a canary by omitting its version.
_CHANGES_PER_ENTRY_MAX: Final = 4

# The author of the changes that the registry makes by itself. Its `is_node` is True.
_REGISTRY: Final = Author()

_CHANGED: Final = 1  # The outcome of a `SetRouting` that has stored or removed a rule.
_NOTHING_TO_REMOVE: Final = 0

# The maximum number of enforced services, which equals the limit on identities.
ENFORCED_MAX: Final = 16_000

TOO_MANY: Final = Refused(
    Invalid.code,
    f"The limit of {ENFORCED_MAX} enforced services has been reached. Run 'waypost mtls SERVICE "
    "--back' for the retired ones.",
)


def set_routing(catalog: Catalog, command: SetRouting) -> Outcome:
    service = command.service
    rules = catalog.routing_rules
    if refused := _refusal_of_write(catalog, command):
        return refused

    rule = rule_after(catalog, command)
    if command.rule is None and rule == rules.get(service):
        return _NOTHING_TO_REMOVE
    if service not in rules and len(rules) >= RULES_MAX and not catalog.isolates_tenants:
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
    _store(catalog, service, rule, catalog.services.author)
    return _CHANGED


def _refusal_of_write(catalog: Catalog, command: SetRouting) -> Refused | None:
    """Return a refusal if a command may not change the service's current rule."""
    service = command.service
    if catalog.identities.is_enforced and catalog.services.author.is_anonymous_client:
        return Refused(Denied.code, "The registry is secured, so this write requires a token.")

    current = catalog.rule_of(service)  # A missing rule reads as an empty one with revision 0.
    if command.cas is not None and command.cas != current.revision:
        return Refused(
            Rejected.code, f"The split of {service!r} has changed in the meantime. Try again."
        )

    changes_split = command.cas is None
    rollout = current.active_rollout
    if changes_split and rollout:
        return Refused(
            Rejected.code,
            f"Version {rollout.version} of {service!r} is being rolled out. Wait for the verdict, "
            f"promote the version, or run 'waypost rollout abort {command_argument(service)}'.",
        )
    return None


def rule_after(catalog: Catalog, command: SetRouting) -> RoutingRule | None:
    """Return the rule that a command would leave, or None if the service would have no rule."""
    replaces_whole_rule = command.cas is not None
    if replaces_whole_rule:
        return command.rule

    service = command.service
    current = catalog.rule_of(service)
    if command.rule is not None:
        return replace(current, shares=command.rule.shares)

    # The command removes the split. Keep the rest of the rule if it is still needed.
    keeps_rollout = current.rollout is not None and service in catalog.services.by_name
    if keeps_rollout or catalog.declarations.of(service).automatic:
        return replace(current, shares={})
    return None


def note_declared(catalog: Catalog, service: ServiceName) -> None:
    """Update a service's rule after the current write has changed or removed its declaration."""
    if catalog.declarations.of(service).automatic:
        _prepare_automatic_rollouts(catalog, service)
        return

    # Without automatic rollouts, a rule is needed only for a split or a rollout.
    rule = catalog.routing_rules.get(service)
    if rule is not None and not (rule.shares or rule.rollout):
        _store(catalog, service, None, _REGISTRY)


def _prepare_automatic_rollouts(catalog: Catalog, service: ServiceName) -> None:
    """Store a rule that accepts the running versions, so that only later ones become canaries."""
    rule = catalog.rule_of(service)
    versions = list(filter(rule.accepts, _running(catalog, service)))
    _store(catalog, service, rollouts.accepting(rule, versions), _REGISTRY)

    # If the rule has no owner yet, it counts toward the quota of the declaration's author.
    resource = (ROUTING, service)
    author = catalog.services.author.name
    if not catalog.owners.owner_of(resource) and author in catalog.identities.by_name:
        catalog.owners.put(resource, Share(author, bytes=_AUTOMATIC_BYTES))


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
        _store(catalog, service, next_rule, _REGISTRY)


def review_canaries(catalog: Catalog) -> None:
    """Judge the automatic canaries that the current log entry has made healthy for the first time.

    Such a canary is accepted at once if no other version has a resolvable instance. Call this after
    ``review_timeouts``, which decides whether instances with timed-out checks stay resolvable.
    """
    rules = catalog.routing_rules
    canaries: dict[ServiceName, str] = {}  # The canary version of each service to examine.
    for service in catalog.applied.changed:
        rollout = rules[service].active_rollout if service in rules else None
        # An automatic rollout may be skipped until its canary has been healthy once.
        if rollout is not None and rollout.may_skip:
            canaries[service] = rollout.version
    if not canaries:
        return

    for service, version in _healthy_canaries(catalog, canaries).items():
        resolvable = filter(is_resolvable, catalog.records(service))
        is_alone = all(record.instance.version == version for record in resolvable)
        rule = rollouts.after_first_health(rules[service], catalog.now_ms, is_alone=is_alone)
        _store(catalog, service, rule, _REGISTRY)


def _healthy_canaries(catalog: Catalog, canaries: dict[ServiceName, str]) -> dict[ServiceName, str]:
    """Return those canaries of which the current log entry has left a changed instance healthy."""
    healthy: dict[ServiceName, str] = {}
    # Decode only the entry's changes to these services, instead of scanning all their instances.
    for change in catalog.applied.entry.unpacked(services=canaries):
        service = change.record.instance.service
        record = catalog.find(service, change.record.instance.id)
        if record and is_pickable(record) and record.instance.version == canaries[service]:
            healthy[service] = canaries[service]
    return healthy


def _running(catalog: Catalog, service: ServiceName, without: InstanceId = "") -> rollouts.Running:
    """Count the healthy instances of each running version, ignoring the instance ``without``."""
    running = Counter[str]()
    for record in catalog.records(service):
        if record.health != "draining" and record.instance.id != without:
            # A version without healthy instances is listed too.
            running[record.instance.version] += 1 if is_pickable(record) else 0
    return running


def _store(catalog: Catalog, service: ServiceName, rule: RoutingRule | None, by: Author) -> None:
    """Store a rule, or remove it if ``rule`` is None. Announce the change and record it."""
    rules = catalog.routing_rules
    shown_before = catalog.rule_of(service).for_history()
    if rule is None:
        del rules[service]
        catalog.owners.release((ROUTING, service))
    else:
        rule = replace(rule, revision=catalog.revision)
        rules[service] = rule
    announce(catalog, service)

    # The history leaves out some fields. Skip the registry's own changes to only those fields.
    shown = (rule or RoutingRule()).for_history()
    if by.is_node and replace(shown_before, revision=shown.revision) == shown:
        return
    recorded = None if rule is None else _without_past_rollout(shown, shown_before)
    _record_change(catalog, service, recorded, by)


def _without_past_rollout(rule: RoutingRule, before: RoutingRule) -> RoutingRule:
    """Leave out a rollout that had already ended, because the change is not about that rollout."""
    had_ended = rule.rollout == before.rollout and not rule.active_rollout
    return replace(rule, rollout=None) if had_ended else rule


def _record_change(
    catalog: Catalog, service: ServiceName, rule: RoutingRule | None, by: Author
) -> None:
    """Add a new rule to the history, or its removal if ``rule`` is None."""
    applied = catalog.applied
    time_ms = applied.entry.wall_ms or catalog.now_ms
    catalog.rule_history.add(RuleChange(catalog.revision, time_ms, service, by, rule))

    if by.is_node:
        # No client's write reports this change, so report it as a write without an identity.
        writer = ActFor(name="", generation=0)
        commands: list[Command] = [SetRouting(service, rule)]
        outcomes: list[Outcome] = [_CHANGED]
        applied.attributed.append((writer, commands, outcomes))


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


def set_mutual_tls(catalog: Catalog, command: SetMutualTls) -> Outcome:
    service = command.service
    enforced = catalog.enforced
    if command.is_enforced == (service in enforced):
        return 0
    if command.is_enforced and len(enforced) >= ENFORCED_MAX:
        return TOO_MANY

    with recording_call_settings(catalog, service):
        if command.is_enforced:
            enforced[service] = catalog.revision
        else:
            del enforced[service]
    announce(catalog, service)
    return 1


def refusal_of_plaintext(catalog: Catalog, instance: Instance) -> Refused | None:
    """Return a refusal if an instance without an inbound proxy belongs to an enforced service."""
    service = instance.service
    if service not in catalog.enforced or has_mutual_tls(instance):
        return None
    return Refused(
        Rejected.code,
        f"The service {service!r} enforces mutual TLS. Start it with 'waypost run --mtls'.",
    )
