"""Apply the commands about health checks, and keep the records consistent with their checks.

A check belongs to an instance or to a node. In the private functions, ``record`` is that
instance's record, or None for a node's check. Each handler finds the checks, computes the new state
with an ``after_`` function, and stores it with ``set_checked`` or ``set_node_checks``. These
rewrite a record, and notify its watchers, only if one of its fields changes. Any other change only
adds the service to ``Applied.rechecked``. They also close the lock sessions whose check is critical
or gone.

A new check is critical until it has a result. Three flags say why a check is critical:

- ``has_failed``: The target has answered with a failure since the check turned critical.
- ``is_silent``: Nothing has arrived, as when a TTL check is not renewed. The instance may still be
  running, so it is only suspect, with a ``Silence`` as the reason, until ``eviction`` gives up.
- ``has_timed_out``: A probe of an instance has timed out (see ``review_timeouts``).

While an agent runs, it renews a TTL check of its node, which serves as its session.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.health_checks import (
    DIALLED_KINDS,
    Check,
    CheckState,
    NodeName,
    cut_output,
    is_agent_session,
    is_live_agent,
)
from waypost._base.protocol.native.commands import (
    DropCheck,
    Outcome,
    PutCheck,
    Refused,
    ReportCheck,
)
from waypost._base.protocol.routing.preference import REJECTED, tier_of
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.history import Author
from waypost._server.catalog.keys.lock_sessions import close_locks_with_lost_checks
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance, States, find_state
from waypost._server.catalog.tables.ownership import NODE
from waypost._server.catalog.tables.services import key_of, not_registered
from waypost.errors import Invalid, Rejected, UnknownCheck
from waypost.model import (
    Health,
    Instance,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    Silence,
    is_pickable,
)
from waypost.model._limits import CHECKS_PER_OWNER_MAX

# The kinds of checks whose results show whether their target is running.
SIGNS_OF_LIFE: Final = frozenset(("ttl", "script", *DIALLED_KINDS))

# The maximum number of health checks in a registry. The limit bounds both memory use and the number
# of probes that the nodes must run.
CHECKS_MAX: Final = 200_000


def put_check(catalog: Catalog, command: PutCheck) -> Outcome:
    """Add a check to an instance or a node, or redefine it."""
    record = _record_of_check(catalog, command)
    if isinstance(record, Refused):
        return record

    checks = catalog.checks
    states = _stored_checks(catalog, command.node, record)
    before = find_state(states, command.check.id)
    if before is None and (len(states) >= CHECKS_PER_OWNER_MAX or checks.count >= CHECKS_MAX):
        return Refused(
            Invalid.code,
            f"Cannot add a check. The {_describe_target(command)} has {len(states)} checks (limit "
            f"{CHECKS_PER_OWNER_MAX}), and the registry has {checks.count} (limit {CHECKS_MAX}). "
            "Remove some checks first.",
        )
    if before is not None and _is_of_another_agent(before, command.check):
        return Refused(
            Rejected.code,
            f"Another agent already has the name {command.node!r}. Give each machine its own host "
            "name or --name.",
        )

    state = after_put(catalog, command, before)
    if state != before:
        _replace_checks(catalog, command.node, record, _including(states, state, catalog.revision))
        # The Consul API writes an instance and then its checks in one log entry. Merge the two
        # changes, so that watchers do not see the instance as passing between them.
        if record is not None and record.revision == catalog.revision:
            catalog.services.merge_change(record)

    if before is not None:
        check_key = command.service, command.id, command.node, command.check.id
        catalog.applied.checks.reported[check_key] = True
    return 0


def drop_check(catalog: Catalog, command: DropCheck) -> Outcome:
    record = _record_of_check(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _stored_checks(catalog, command.node, record)
    if find_state(states, command.check_id) is None:
        return _unknown_check(command)

    remaining = tuple(state for state in states if state.check.id != command.check_id)
    _replace_checks(catalog, command.node, record, remaining)
    return 0


def report_check(catalog: Catalog, command: ReportCheck) -> Outcome:
    record = _record_of_check(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _stored_checks(catalog, command.node, record)
    before = find_state(states, command.check_id)
    if before is None:
        return _unknown_check(command)

    check_key = command.service, command.id, command.node, command.check_id
    catalog.applied.checks.reported[check_key] = False

    state = after_report(before, command, catalog.now_ms)
    has_fallen_silent = state.is_silent and state.status != before.status
    if has_fallen_silent and is_agent_session(state):
        _undo_evictions(catalog, state)
    if state != before:
        _replace_checks(catalog, command.node, record, _including(states, state, catalog.revision))

    # Instances from a restored backup are suspect until something shows that they still run.
    if command.status != "critical":
        for confirmed in confirmed_by(catalog, state):
            set_silence(catalog, confirmed, None)
    return 0


def _record_of_check(
    catalog: Catalog, command: PutCheck | DropCheck | ReportCheck
) -> Record | Refused | None:
    """Return the record of the check's instance, or None for a node's check."""
    if bool(command.service) == bool(command.node):
        return Refused(
            Invalid.code,
            "A check must belong to either an instance (service and id) or a node. Specify "
            "exactly one of them.",
        )
    if command.node:
        return None
    key = command.service, command.id
    return catalog.find(*key) or not_registered(catalog.services, *key)


def _undo_evictions(catalog: Catalog, session: CheckState) -> None:
    """Undo the evictions on a node whose agent has fallen silent, which may be their real cause.

    An instance whose checks all turned silent after the agent was last heard goes back from
    critical to suspect.
    """
    heard_ms = session.since_ms - session.check.ttl_ms
    for key in catalog.nodes.on(session.node):
        checked = catalog.checks.instances[key]
        silent_since_ms = [state.since_ms for state in checked.checks if state.is_silent]
        if checked.is_evicted and silent_since_ms and min(silent_since_ms) > heard_ms:
            catalog.checks.store(key, replace(checked, is_evicted=False))


def _is_of_another_agent(state: CheckState, check: Check) -> bool:
    """Return True if ``check`` would replace the live session of an agent at another address."""
    before = state.check
    return (
        is_agent_session(state)
        and is_live_agent(state)
        and bool(before.external and check.external)
        and check.kind == "ttl"
        and before.external != check.external
        and before.registered_from != check.registered_from
    )


def _stored_checks(catalog: Catalog, node: NodeName, record: Record | None) -> States:
    checks = catalog.checks
    return checks.of_node(node) if record is None else checks.own(key_of(record))


def _including(states: States, state: CheckState, revision: Revision) -> States:
    """Return ``states`` with ``state`` added at a revision, in place of a check with its id."""
    by_id = {stored.check.id: stored for stored in states}
    by_id[state.check.id] = replace(state, revision=revision)
    return tuple(by_id[check_id] for check_id in sorted(by_id))


def _replace_checks(
    catalog: Catalog, node: NodeName, record: Record | None, states: States
) -> None:
    """Store ``states`` as all the checks of an instance or a node."""
    if record is None:
        set_node_checks(catalog, node, states)
        return
    checked = catalog.checks.instances.get(key_of(record)) or _without_checks(record)
    set_checked(catalog, record, replace(checked, checks=states))


def _describe_target(command: PutCheck | DropCheck | ReportCheck) -> str:
    if command.node:
        return f"node {command.node!r}"
    return f"instance {command.id!r} of {command.service!r}"


def _unknown_check(command: DropCheck | ReportCheck) -> Refused:
    return Refused(
        UnknownCheck.code,
        f"The {_describe_target(command)} has no check {command.check_id!r}. "
        "The check was removed or never registered.",
    )


def check_states_for(catalog: Catalog, key: InstanceKey, checks: Sequence[Check]) -> States:
    """Build the check states for an instance that is registering with the given checks.

    An existing check keeps its last result if its kind and target are unchanged. It also counts
    as registered again, so that the check runner restarts its TTL or grace period.
    """
    service, instance_id = key
    known = {state.check.id: state for state in catalog.checks.own(key)}
    by_id: dict[str, CheckState] = {}
    for check in checks:
        state = known.get(check.id)
        if state is not None:
            catalog.applied.checks.reported[service, instance_id, "", check.id] = True

        if state is None or (state.check.kind, state.check.target) != (check.kind, check.target):
            state = CheckState(
                service=service,
                id=instance_id,
                node="",
                check=check,
                status="critical",
                output="",
                since_ms=catalog.now_ms,
                revision=catalog.revision,
            )
        elif state.check != check:
            state = replace(state, check=check, revision=catalog.revision)
        by_id[check.id] = state
    return tuple(by_id[check_id] for check_id in sorted(by_id))


def after_put(catalog: Catalog, command: PutCheck, before: CheckState | None) -> CheckState:
    """Return the state of a check that a command adds or redefines."""
    output = cut_output(command.output)
    now_ms = catalog.now_ms

    state = before
    if state is None:
        instance_id = "" if command.node else command.id
        state = CheckState(
            service=command.service,
            id=instance_id,
            node=command.node,
            check=command.check,
            status="critical",
            output=output,
            since_ms=now_ms,
            revision=catalog.revision,
        )
    if state.check != command.check:
        state = replace(state, check=command.check)
    if not command.status:  # The command only defines the check, and carries no result.
        return state

    return replace(
        state,
        status=command.status,
        output=output,
        since_ms=state.since_ms if state.status == command.status else now_ms,
        is_silent=False,
        has_timed_out=False,
        has_failed=False,
    )


def after_report(before: CheckState, report: ReportCheck, now_ms: int) -> CheckState:
    """Return the state of a check that has received a result."""
    has_failed = report.status == "critical" and (report.is_answered or before.has_failed)
    output = cut_output(report.output)
    state = replace(_with_silence_flags(before, report), output=output, has_failed=has_failed)
    if report.status == before.status:
        return state
    return replace(state, status=report.status, since_ms=now_ms)


def _with_silence_flags(before: CheckState, report: ReportCheck) -> CheckState:
    """Return ``before`` with the values of ``is_silent`` and ``has_timed_out`` after a report."""
    if report.status != "critical":
        return replace(before, is_silent=False, has_timed_out=False)

    # A check that keeps timing out keeps its flags. That holds even if the probe could not connect,
    # because a busy server stops accepting connections when its backlog is full.
    if report.has_timed_out and before.has_timed_out:
        return before

    # If the check already makes its instance critical, it must continue to do so. Turning silent
    # would improve the instance from critical to suspect, although the result is bad.
    if before.status == "critical" and not before.is_silent:
        return replace(before, is_silent=False, has_timed_out=False)

    if report.is_silent:
        return replace(before, is_silent=True, has_timed_out=False)

    # An instance's timeout starts as a silence. A node has no workers that could be busy, so its
    # timeout counts like any other bad result.
    if report.has_timed_out and not report.node:
        return replace(before, is_silent=True, has_timed_out=True)
    return replace(before, is_silent=False, has_timed_out=False)


def set_checked(catalog: Catalog, record: Record, checked: CheckedInstance) -> None:
    """Store an instance's declared health and checks, and update its record."""
    instance = record.instance
    key = key_of(record)
    if checked.checks != catalog.checks.own(key):
        _mark_rechecked(catalog, instance.service)
    health, why = catalog.checks.put(key, instance.node, checked)

    _update_record(catalog, record, health, why, record.silence)
    close_locks_with_lost_checks(catalog, instance.node)


def set_silence(catalog: Catalog, record: Record, silence: Silence | None) -> None:
    """Make an instance suspect. With None, it is suspect only if one of its checks is silent."""
    _update_record(catalog, record, record.health, record.why, silence)


def set_node_checks(catalog: Catalog, node: NodeName, states: States) -> None:
    """Replace a node's checks, and update the records of all instances on the node."""
    checks = catalog.checks
    checks.put_of_node(node, states)
    if not states and node not in catalog.nodes.entries:
        catalog.owners.release((NODE, node))

    checks.revision = catalog.revision
    node_changed(catalog, node)

    for key in catalog.nodes.on(node):
        record = catalog.services.record(key)
        checked = checks.instances.get(key) or _without_checks(record)
        health, why = checks.put(key, node, checked)
        _update_record(catalog, record, health, why, record.silence)
    close_locks_with_lost_checks(catalog, node)


def node_changed(catalog: Catalog, node: NodeName) -> None:
    """Mark the services on a node as changed after the node's entry or checks changed."""
    for name in sorted({service for service, _ in catalog.nodes.each_on(node)}):
        catalog.checks.revisions[name] = catalog.revision
        catalog.applied.rechecked[name] = None
    catalog.applied.rechecked[""] = None  # The empty name means that a node has changed.


def instance_moved(catalog: Catalog, instance: Instance, left: NodeName) -> None:
    """Update the node index after an instance moved to another node.

    ``left`` is the previous node, or "" if the instance had none.
    """
    if instance.node and catalog.isolates_tenants:
        catalog.nodes.note_arrival(instance.node, instance.service, catalog.revision)
    catalog.nodes.moved((instance.service, instance.id), left, instance.node)
    if left:
        close_locks_with_lost_checks(catalog, left)


def instance_gone(catalog: Catalog, instance: Instance) -> None:
    """Remove the checks and the index entry of an instance that was deregistered."""
    checks = catalog.checks
    key = (instance.service, instance.id)
    if instance.node:
        catalog.nodes.moved(key, instance.node, "")

    had_checks = bool(checks.own(key))
    checks.store(key, None)
    if had_checks:
        _mark_rechecked(catalog, instance.service)
        close_locks_with_lost_checks(catalog, instance.node)

    if instance.service not in catalog.services.by_name:
        checks.revisions.pop(instance.service, None)


def _update_record(
    catalog: Catalog, record: Record, health: Health, why: str, silence: Silence | None
) -> None:
    """Update an instance's record if any of the given values differs from the stored one."""
    # A silence with another cause, such as a lost connection, takes precedence over the checks'.
    if silence is None or silence.is_of_checks:
        silence = catalog.checks.silence_of(key_of(record))
    has_failed = catalog.checks.has_failed(key_of(record))
    stored = record.health, record.why, record.silence, record.has_failed_check
    if (health, why, silence, has_failed) == stored:
        return

    updated = replace(
        record,
        health=health,
        since_ms=record.since_ms if health == record.health else catalog.now_ms,
        why=why,
        suspect=silence is not None,
        revision=catalog.revision,
        silence=silence,
        has_failed_check=has_failed,
    )
    service = catalog.services.by_name[record.instance.service]
    catalog.services.put(service, record, updated)


def _mark_rechecked(catalog: Catalog, name: ServiceName) -> None:
    catalog.checks.revision = catalog.revision
    catalog.checks.revisions[name] = catalog.revision
    catalog.applied.rechecked[name] = None


def _without_checks(record: Record) -> CheckedInstance:
    """Build the check table's entry for an instance that has had no checks until now.

    The record's current health becomes the instance's declared health.
    """
    return CheckedInstance(record.health, record.why, ())


def confirmed_by(catalog: Catalog, state: CheckState) -> list[Record]:
    """Return the unconfirmed instances that a good result of a check confirms."""
    was_ever_restored = bool(catalog.restored_as)
    if not was_ever_restored or state.check.kind not in SIGNS_OF_LIFE:
        return []

    # The TTL check that a machine's agent renews shows only that the agent runs. The agent confirms
    # the instances that still exist by registering them again.
    if is_agent_session(state):
        return []

    if state.node:  # A machine's check confirms the instances that cannot confirm themselves.
        keys = [key for key in catalog.nodes.on(state.node) if not _has_sign_of_life(catalog, key)]
    else:
        keys = [(state.service, state.id)]

    # ``record.session`` is the lease or connection that keeps an instance registered. If there is
    # one, the instance's provider has to confirm the instance.
    records = map(catalog.services.record, keys)
    return [record for record in records if is_unconfirmed(record) and not record.session]


def _has_sign_of_life(catalog: Catalog, key: InstanceKey) -> bool:
    return any(state.check.kind in SIGNS_OF_LIFE for state in catalog.checks.own(key))


def review_timeouts(catalog: Catalog) -> None:
    """Decide whether the timed-out instances of the changed services may still get calls.

    A probe cannot tell a hung instance from one whose workers are all busy. The decision therefore
    depends on whether the service has another healthy instance to replace it, of a version that the
    routing rule has not rejected.

    - With a replacement, the timeout counts as a failed check, and the calls go elsewhere.
    - Without one, a call that waits is better than a call that fails. The check is marked as
      silent, so the instance is only suspect and still gets calls.

    The decision is made again in every log entry that changes the service. The entry that removes
    the last healthy instance thus also gives the timed-out ones back to the consumers.
    """
    # The history attributes each change to the current author, who is still that of the entry's
    # last write. The changes below are the registry's own, which an empty author stands for.
    catalog.services.author = Author()

    for name in catalog.applied.changed | catalog.applied.rechecked:
        if name in catalog.checks.timed_out:
            _set_silent(catalog, name, is_silent=not _has_replacement(catalog, name))


def _has_replacement(catalog: Catalog, name: ServiceName) -> bool:
    service = catalog.services.by_name[name]
    rule = catalog.routing(name)
    timed_out = catalog.checks.timed_out[name]
    for instance_id in service:
        if instance_id in timed_out:
            continue

        record = service[instance_id]
        if tier_of(rule, record.instance.version) == REJECTED:
            continue

        # After a restore from a backup, the healthy instances are unconfirmed until their providers
        # return. Consumers prefer a suspect instance to an unconfirmed one, so a timed-out instance
        # that stayed suspect would get all calls. An unconfirmed instance therefore counts as a
        # replacement too.
        if is_pickable(record) or is_unconfirmed(record):
            return True
    return False


def _set_silent(catalog: Catalog, name: ServiceName, *, is_silent: bool) -> None:
    """Mark all timed-out checks of a service as silent, or as failed."""
    # All nodes must make the same changes in the same order. The ids are sorted because a node that
    # has loaded a snapshot has them in ``timed_out`` in another order.
    for instance_id in sorted(catalog.checks.timed_out[name]):
        checked = catalog.checks.instances[name, instance_id]
        states = list(checked.checks)
        for position, state in enumerate(states):
            if state.has_timed_out and state.is_silent != is_silent:
                states[position] = replace(state, is_silent=is_silent, revision=catalog.revision)

        if tuple(states) != checked.checks and not checked.is_evicted:
            record = catalog.services.record((name, instance_id))
            set_checked(catalog, record, replace(checked, checks=tuple(states)))
