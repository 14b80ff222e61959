"""Apply health check commands, and combine check results with declared health.

The *declared* health of an instance is the status set by its provider or by an operator. The health
in its record is the worst of the declared health and the check results. The check table therefore
stores the declared health separately, but only for instances that have a check or whose node has a
check. In a registry without checks the table is empty, so it adds almost no overhead.

A check is *silent* if it is critical only because nothing has arrived, such as a TTL check that
was not renewed. It makes its instances *suspect*, and affects their health only once the leader has
*evicted* them (see ``eviction``). An instance is *unconfirmed* if it comes from a restored backup
and has shown no sign of life since. An agent's *session* is the TTL check of a node that the agent
on that machine renews.

A check belongs to an instance or to a node. In the private functions, ``record`` is the record of
the owning instance, or None for a check of a node.

If a check command changes the health of an instance, the record is rewritten and its watchers are
notified. If only the check output changes, the check revision advances, but the instance is
unchanged and its watchers are not notified.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from waypost._protocol.health_checks import (
    DIALLED_KINDS,
    Check,
    CheckKey,
    CheckState,
    NodeName,
    cut_output,
    is_agent_session,
    is_live_agent,
)
from waypost._protocol.native.commands import DropCheck, Outcome, PutCheck, Refused, ReportCheck
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.lock_sessions import end_without_checks
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance, States, find_state
from waypost._server.catalog.tables.ownership import NODE
from waypost._server.catalog.tables.services import key_of, not_registered
from waypost.errors import Invalid, Rejected, UnknownCheck
from waypost.model import Health, Instance, InstanceKey, Record, ServiceName, Silence
from waypost.model._limits import CHECKS_PER_OWNER_MAX

CHECKS_MAX: Final = 200_000
"""The maximum number of health checks in a registry.

The limit bounds both memory use and the number of probes that the nodes must run.
"""
SIGNS_OF_LIFE: Final = frozenset(("ttl", "script", *DIALLED_KINDS))
"""The kinds of checks whose results show whether their target is running."""

# The values in ``CheckTable.reported_at``, which tell the check runner what a log entry did.
_REDEFINED: Final = True
_HAS_NEW_RESULT: Final = False


# Command handlers


def put_check(catalog: Catalog, command: PutCheck) -> Outcome:
    """Add a check to an instance or a node, or redefine it."""
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    checks = catalog.checks
    states = _states(catalog, command.node, record)
    before = find_state(states, command.check.id)
    if before is None and (len(states) >= CHECKS_PER_OWNER_MAX or checks.count >= CHECKS_MAX):
        return Refused(
            Invalid.code,
            f"Cannot add a check. The {_describe_owner(command)} has {len(states)} checks (limit "
            f"{CHECKS_PER_OWNER_MAX}), and the registry has {checks.count} (limit {CHECKS_MAX}). "
            "Remove some checks first.",
        )
    if before is not None and _is_of_another_agent(before, command.check):
        return Refused(
            Rejected.code,
            f"Another agent already has the name {command.node!r}. Give each machine its own host "
            "name or --name.",
        )

    state = _state_after(catalog, command, before)

    if state != before:
        _set_state(catalog, command.node, record, states, state)
        # The Consul API writes an instance and then its checks in one log entry. Merge the two
        # changes, so that watchers do not see the instance as passing between them.
        if record is not None and record.revision == catalog.revision:
            catalog.services.merge_change(record)

    if before is not None:
        reported = checks.reported_at(catalog.revision)
        reported[_key(command, command.check.id)] = _REDEFINED
    return 0


def _state_after(catalog: Catalog, command: PutCheck, before: CheckState | None) -> CheckState:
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


def drop_check(catalog: Catalog, command: DropCheck) -> Outcome:
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _states(catalog, command.node, record)
    if find_state(states, command.check_id) is None:
        return _unknown_check(command)

    remaining = tuple(state for state in states if state.check.id != command.check_id)
    _set_states(catalog, command.node, record, remaining)
    return 0


def report_check(catalog: Catalog, command: ReportCheck) -> Outcome:
    """Store a result of a check."""
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _states(catalog, command.node, record)
    before = find_state(states, command.check_id)
    if before is None:
        return _unknown_check(command)

    reported = catalog.checks.reported_at(catalog.revision)
    reported[_key(command, command.check_id)] = _HAS_NEW_RESULT

    # A check has failed if its target answered with a failure. That lasts while it is critical.
    has_failed = command.status == "critical" and (command.is_answered or before.has_failed)
    output = cut_output(command.output)
    state = replace(_with_silence_flags(before, command), output=output, has_failed=has_failed)
    if before.status != command.status:
        state = replace(state, status=command.status, since_ms=catalog.now_ms)
        if state.is_silent and is_agent_session(state):
            _undo_evictions(catalog, state)
    if state != before:
        _set_state(catalog, command.node, record, states, state)

    if command.status != "critical":
        for confirmed in confirmed_by(catalog, state):
            set_silence(catalog, confirmed, None)
    return 0


def confirmed_by(catalog: Catalog, state: CheckState) -> list[Record]:
    """Return the unconfirmed instances that a good result of a check confirms.

    An agent's session confirms none. The agent registers the instances that still exist again.
    """
    if not catalog.restored_as or state.check.kind not in SIGNS_OF_LIFE or is_agent_session(state):
        return []

    if state.node:  # A node's check confirms the instances that cannot confirm themselves.
        keys = [key for key in catalog.nodes.on(state.node) if not _has_sign_of_life(catalog, key)]
    else:
        keys = [(state.service, state.id)]

    records = map(catalog.services.record, keys)
    return [record for record in records if is_unconfirmed(record) and not record.session]


def _has_sign_of_life(catalog: Catalog, key: InstanceKey) -> bool:
    """Return True if one of an instance's own checks shows whether it is running."""
    return any(state.check.kind in SIGNS_OF_LIFE for state in catalog.checks.own(key))


# Effects of instance and node commands on checks


def known_states(catalog: Catalog, key: InstanceKey, checks: Sequence[Check]) -> States:
    """Build the check states for an instance that is registering with the given checks.

    An existing check keeps its last result if its kind and target are unchanged.
    """
    service, instance_id = key
    known = {state.check.id: state for state in catalog.checks.own(key)}
    by_id: dict[str, CheckState] = {}
    for check in checks:
        state = known.get(check.id)
        if state is not None:
            reported = catalog.checks.reported_at(catalog.revision)
            reported[service, instance_id, "", check.id] = _REDEFINED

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


def set_checked(catalog: Catalog, record: Record, checked: CheckedInstance) -> None:
    """Store an instance's declared health and checks, and update its record."""
    instance = record.instance
    key = key_of(record)
    if checked.checks != catalog.checks.own(key):
        _mark_rechecked(catalog, instance.service)
    health, why = catalog.checks.put(key, instance.node, checked)

    _update_record(catalog, record, health, why, record.silence)
    end_without_checks(catalog, instance.node)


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
        checked = checks.instances.get(key) or _first_entry(record)
        health, why = checks.put(key, node, checked)
        _update_record(catalog, record, health, why, record.silence)
    end_without_checks(catalog, node)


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
        end_without_checks(catalog, left)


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
        end_without_checks(catalog, instance.node)

    if instance.service not in catalog.services.by_name:
        checks.revisions.pop(instance.service, None)


# Helpers


def _owning_record(
    catalog: Catalog, command: PutCheck | DropCheck | ReportCheck
) -> Record | Refused | None:
    """Return the record of the instance that owns the check, or None for a node check."""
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


def _with_silence_flags(before: CheckState, report: ReportCheck) -> CheckState:
    """Return ``before`` with the values of ``is_silent`` and ``has_timed_out`` after a report."""
    is_critical = report.status == "critical"
    # A check that keeps timing out keeps its flags. That holds even if the probe could not connect,
    # because a busy server stops accepting connections when its backlog is full.
    if is_critical and report.has_timed_out and before.has_timed_out:
        return before

    # A good result clears the flags. A check that has already failed does not become silent
    # either, because its instance would then stop being critical.
    if not is_critical or (before.status == "critical" and not before.is_silent):
        return replace(before, is_silent=False, has_timed_out=False)

    # A timeout may only mean that all workers of an instance are busy, which does not apply to a
    # node's check. It starts as a silence, and ``timeouts.review`` decides whether it stays one.
    has_timed_out = report.has_timed_out and not (report.is_silent or report.node)
    return replace(before, is_silent=report.is_silent or has_timed_out, has_timed_out=has_timed_out)


def _undo_evictions(catalog: Catalog, session: CheckState) -> None:
    """Undo the evictions on a node whose agent has fallen silent, which may be their real cause.

    An eviction is undone if the instance has silent checks, and all of them turned silent after the
    agent was last heard.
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


def _states(catalog: Catalog, node: NodeName, record: Record | None) -> States:
    checks = catalog.checks
    return checks.of_node(node) if record is None else checks.own(key_of(record))


def _set_state(
    catalog: Catalog, node: NodeName, record: Record | None, states: States, state: CheckState
) -> None:
    """Add a check to its instance or node, replacing any check with the same id."""
    by_id = {stored.check.id: stored for stored in states}
    by_id[state.check.id] = replace(state, revision=catalog.revision)
    _set_states(catalog, node, record, tuple(by_id[check_id] for check_id in sorted(by_id)))


def _set_states(catalog: Catalog, node: NodeName, record: Record | None, states: States) -> None:
    if record is None:
        set_node_checks(catalog, node, states)
        return
    checked = catalog.checks.instances.get(key_of(record)) or _first_entry(record)
    set_checked(catalog, record, replace(checked, checks=states))


def _update_record(
    catalog: Catalog, record: Record, health: Health, why: str, silence: Silence | None
) -> None:
    """Update an instance's record if any of the given values differs from the stored one."""
    # A silence with another cause, such as a session, takes precedence over that of the checks.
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
    """Record that a check of one of the service's instances has changed."""
    catalog.checks.revision = catalog.revision
    catalog.checks.revisions[name] = catalog.revision
    catalog.applied.rechecked[name] = None


def _first_entry(record: Record) -> CheckedInstance:
    """Build the check table entry for an instance that has had no checks until now.

    The record's current health becomes the instance's declared health.
    """
    return CheckedInstance(record.health, record.why, ())


def _key(command: PutCheck | ReportCheck, check_id: str) -> CheckKey:
    return command.service, command.id, command.node, check_id


def _describe_owner(command: PutCheck | DropCheck | ReportCheck) -> str:
    if command.node:
        return f"node {command.node!r}"
    return f"instance {command.id!r} of {command.service!r}"


def _unknown_check(command: DropCheck | ReportCheck) -> Refused:
    return Refused(
        UnknownCheck.code,
        f"The {_describe_owner(command)} has no check {command.check_id!r}. "
        "The check was removed or never registered.",
    )
