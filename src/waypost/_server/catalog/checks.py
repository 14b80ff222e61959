"""Apply the commands that add, remove and report on health checks.

A check belongs either to an instance or to a *node*, which is a machine that instances run on. In
the private functions, ``record`` is the record of the owning instance, or None for a node's check.

Each handler finds the owner's checks, gets the new state from ``check_states``, and stores it
through ``check_effects``, which updates the health of the affected instances.

A machine may run an *agent*, a program that registers the machine's instances. The *agent's
session* is a TTL check of the node, which the agent renews for as long as it runs.
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.health_checks import (
    Check,
    CheckState,
    NodeName,
    is_agent_session,
    is_live_agent,
)
from waypost._protocol.native.commands import DropCheck, Outcome, PutCheck, Refused, ReportCheck
from waypost._server.catalog import check_states
from waypost._server.catalog.check_effects import (
    set_checked,
    set_node_checks,
    set_silence,
    without_checks,
)
from waypost._server.catalog.confirmations import confirmed_by
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import States, find_state
from waypost._server.catalog.tables.services import key_of, not_registered
from waypost.errors import Invalid, Rejected, UnknownCheck
from waypost.model import Record, Revision
from waypost.model._limits import CHECKS_PER_OWNER_MAX

CHECKS_MAX: Final = 200_000
"""The maximum number of health checks in a registry.

The limit bounds both memory use and the number of probes that the nodes must run.
"""


def put_check(catalog: Catalog, command: PutCheck) -> Outcome:
    """Add a check to an instance or a node, or redefine it."""
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    checks = catalog.checks
    states = _checks_of_owner(catalog, command.node, record)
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

    state = check_states.after_put(catalog, command, before)
    if state != before:
        _replace_checks(catalog, command.node, record, _including(states, state, catalog.revision))
        # The Consul API writes an instance and then its checks in one log entry. Merge the two
        # changes, so that watchers do not see the instance as passing between them.
        if record is not None and record.revision == catalog.revision:
            catalog.services.merge_change(record)

    if before is not None:
        check_key = command.service, command.id, command.node, command.check.id
        checks.note_redefined(catalog.revision, check_key)
    return 0


def drop_check(catalog: Catalog, command: DropCheck) -> Outcome:
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _checks_of_owner(catalog, command.node, record)
    if find_state(states, command.check_id) is None:
        return _unknown_check(command)

    remaining = tuple(state for state in states if state.check.id != command.check_id)
    _replace_checks(catalog, command.node, record, remaining)
    return 0


def report_check(catalog: Catalog, command: ReportCheck) -> Outcome:
    """Store a result of a check."""
    record = _owning_record(catalog, command)
    if isinstance(record, Refused):
        return record

    states = _checks_of_owner(catalog, command.node, record)
    before = find_state(states, command.check_id)
    if before is None:
        return _unknown_check(command)

    check_key = command.service, command.id, command.node, command.check_id
    catalog.checks.note_result(catalog.revision, check_key)

    state = check_states.after_report(before, command, catalog.now_ms)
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


def _undo_evictions(catalog: Catalog, session: CheckState) -> None:
    """Undo the evictions on a node whose agent has fallen silent, which may be their real cause.

    A check is *silent* if it is critical only because nothing has arrived. Its instance is suspect
    at first, and turns critical when the leader *evicts* it. An instance whose checks all turned
    silent after the agent was last heard goes back to being only suspect.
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


def _checks_of_owner(catalog: Catalog, node: NodeName, record: Record | None) -> States:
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
    checked = catalog.checks.instances.get(key_of(record)) or without_checks(record)
    set_checked(catalog, record, replace(checked, checks=states))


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
