"""Apply log entries to the catalog.

Every command that can be decoded produces an outcome, which may be a refusal. Entries are applied
in index order, and an entry's index becomes the revision of everything that it changes. The writes
of an entry are in its field ``parts``.
"""

from collections.abc import Callable
from types import MethodType
from typing import Any, Final, cast, get_type_hints

from waypost._base.protocol.native.commands import (
    ActFor,
    AllOrNothing,
    Command,
    GroupedCommand,
    LogBatch,
    Outcome,
    RaiseVersion,
    Refused,
    Removal,
)
from waypost._base.protocol.versioned import as_of
from waypost._base.protocol.versions import NEWEST, V2
from waypost._server.catalog import transactions
from waypost._server.catalog.access import identities, token_expiry, trust, trust_rules, workloads
from waypost._server.catalog.access.permissions import needs_identity
from waypost._server.catalog.configuration import applications, declarations, due_runs, runs
from waypost._server.catalog.deduplication import EXPIRY_MS
from waypost._server.catalog.failed_entry import FailedEntry
from waypost._server.catalog.history import Author, EntryChanges
from waypost._server.catalog.instances import (
    checks,
    crashes,
    nodes,
    overrides,
    registrations,
    sessions,
)
from waypost._server.catalog.keys import events, lock_sessions, pairs
from waypost._server.catalog.quotas import release_removed_keys, run_as_owner
from waypost._server.catalog.routing import rules
from waypost._server.catalog.snapshots import restores
from waypost._server.catalog.state import Applied, Catalog
from waypost.errors import Denied, Invalid


def apply_entry(catalog: Catalog, index: int, batch: LogBatch) -> Applied:
    """Apply the log entry at ``index`` to the catalog, and return its outcomes and changes.

    Raises:
        FailedEntry: A bug has left the entry partly applied.
        MemoryError: The entry is partly applied too, but may succeed after a restart.
    """
    assert index > catalog.revision, (index, catalog.revision)
    try:
        return _apply_entry(catalog, index, batch)
    except FailedEntry, MemoryError:
        raise
    except Exception as error:  # No single command has failed, so name all of them.
        raise FailedEntry(index, batch.parts, error) from error


def _apply_entry(catalog: Catalog, index: int, batch: LogBatch) -> Applied:
    """Advance the time, run the writes, and then review their effects.

    Every log entry passes here, so each optional step is skipped if its table is empty.
    """
    catalog.revision = index
    before_ms = catalog.now_ms
    wall_before_ms = catalog.wall_ms
    if batch.stamp_ms > catalog.now_ms:
        # Deduplication windows expire whenever the time passes a multiple of ``EXPIRY_MS``.
        if batch.stamp_ms // EXPIRY_MS > catalog.now_ms // EXPIRY_MS:
            catalog.origins.expire(index)
        catalog.now_ms = batch.stamp_ms

    # Expire the overrides of removed instances, and the unused drains of hosts.
    if catalog.overrides.gone:
        overrides.expire(catalog)
    if catalog.overrides.hosts:
        overrides.expire_host_drains(catalog, before_ms)

    if batch.wall_ms:
        catalog.wall_ms = batch.wall_ms
    entry = EntryChanges(index, catalog.now_ms, batch.wall_ms)
    applied = Applied(entry=entry)
    catalog.applied = applied

    # Correct the deadlines of tokens if the wall clock has jumped. The identities' revision is 0 if
    # no identity has ever existed, and a wall clock is 0 if it is unknown.
    if catalog.identities.revision and batch.wall_ms and wall_before_ms:
        token_expiry.follow_clock(catalog, before_ms, wall_before_ms)

    # These tables record their changes directly in this entry's results.
    catalog.services.changes = entry.changes
    catalog.services.changed = applied.changed
    catalog.checks.changes = applied.checks

    # ``origins`` runs each write, unless it is a retry of one that has already been applied.
    # MethodType binds the catalog like functools.partial, but is faster to call.
    run_part = MethodType(_run_part, catalog)
    applied.outcomes, applied.repeated = catalog.origins.apply(index, batch, run_part)

    # Repeat the decisions that depend on the instances which the writes may have changed.
    if catalog.checks.timed_out:
        checks.review_timeouts(catalog)
    if catalog.routing_rules:
        rules.review_canaries(catalog)
    if catalog.crashes:
        crashes.review(catalog)

    if entry.changes:
        # The history needs the services whose instances have changed. ``applied.changed`` lists
        # exactly those, unless the entry has also changed the routing of a service.
        services = entry.services() if applied.rerouted else applied.changed
        catalog.history.add(entry, services)

    # Keys that the entry has deleted no longer count toward the quotas of their owners.
    if applied.touched is not None and catalog.owners.owned:
        release_removed_keys(catalog, applied.touched.keys)
    return applied


def _run_part(catalog: Catalog, commands: list[Command], protocol: str) -> list[Outcome]:
    """Apply one write.

    An authenticated write starts with an ``ActFor``, which names its identity and has no outcome.
    Its commands are refused if that identity was changed or revoked after the write was authorized.
    """
    if catalog.version < NEWEST:
        # An older node passes on the fields that it does not know, and applies the write without
        # them. This node must get the same result.
        commands = as_of(commands, catalog.version)

    acts_for = commands[0] if commands else None
    if type(acts_for) is ActFor:
        refused = catalog.identities.refusal_if_changed(acts_for)
        commands = commands[1:]
        protocol = protocol or acts_for.protocol
        catalog.services.author = Author(protocol, acts_for.name, acts_for.address)
        outcomes = (
            _refuse(commands, refused) if refused else run_commands(catalog, acts_for, commands)
        )
        catalog.applied.attributed.append((acts_for, commands, outcomes))
        return outcomes

    catalog.services.author = Author(protocol)
    refused = None
    if catalog.identities.revision or catalog.trust.is_secured:
        refused = _anonymous_refusal(catalog, commands)
    return _refuse(commands, refused) if refused else run_commands(catalog, None, commands)


def run_commands(
    catalog: Catalog, acts_for: ActFor | None, commands: list[Command]
) -> list[Outcome]:
    """Run the commands of an authorized write, and return an outcome for each."""
    outcomes: list[Outcome] = []
    for position, command in enumerate(commands):
        if position < len(outcomes):
            continue  # The command was refused with its group.

        if type(command) is AllOrNothing:
            group = commands[position + 1 : position + 1 + command.count]
            if refused := _refusal_of_group(catalog, acts_for, group):
                outcomes += _refuse([command, *group], refused)
                continue

        run = COMMANDS[type(command)]
        try:
            if acts_for is None:
                outcomes.append(run(catalog, command))
            else:
                outcomes.append(run_as_owner(catalog, acts_for, command, run))
        except MemoryError:
            raise
        except Exception as error:
            write = [command] if acts_for is None else [acts_for, command]
            raise FailedEntry(catalog.revision, [write], error) from error
    return outcomes


def _refusal_of_group(
    catalog: Catalog, acts_for: ActFor | None, group: list[Command]
) -> Refused | None:
    """Run commands on a copy-on-write view of the catalog, and return the first refusal."""
    # The view does not protect the tables that other commands change.
    if not all(isinstance(command, GroupedCommand) for command in group):
        return Refused(Invalid.code, "This command cannot be in a group. Write it by itself.")

    outcomes = run_commands(catalog.overlaid(), acts_for, group)
    for command, outcome in zip(group, outcomes, strict=True):
        if isinstance(outcome, Refused) and not isinstance(command, Removal):
            return outcome
    return None


def _begin_group(catalog: Catalog, command: AllOrNothing) -> Outcome:  # noqa: ARG001
    """Do nothing, because ``run_commands`` has already tested the group."""
    return 0


def _refuse(commands: list[Command], refused: Refused) -> list[Outcome]:
    return [refused] * len(commands)


def _anonymous_refusal(catalog: Catalog, commands: list[Command]) -> Refused | None:
    """Return a refusal if the registry is secured and the commands need an identity."""
    is_enforced = catalog.identities.is_enforced
    is_secured = is_enforced or catalog.identities.has_admin or catalog.trust.is_secured
    if is_secured and needs_identity(commands, is_enforced=is_enforced):
        return Refused(Denied.code, "The registry is secured, so this write requires a token.")
    return None


def _raise_version(catalog: Catalog, command: RaiseVersion) -> Outcome:
    if catalog.version < V2 <= command.version:
        catalog.applied.has_new_access = True  # Each holder now gets a certificate of its own.
    catalog.version = max(catalog.version, command.version)
    return catalog.version


_Handler = Callable[[Catalog, Any], Outcome]
_HANDLERS: Final[tuple[_Handler, ...]] = (
    registrations.register,
    registrations.register_checked,
    registrations.set_health,
    overrides.override,
    overrides.drain_host,
    declarations.apply,
    runs.record_run,
    applications.put_application,
    due_runs.mark_missed,
    rules.set_routing,
    rules.set_mutual_tls,
    registrations.deregister,
    registrations.reap_check,
    sessions.attach,
    sessions.detach,
    sessions.suspect,
    sessions.expire,
    sessions.sweep,
    checks.put_check,
    checks.drop_check,
    checks.report_check,
    nodes.put_node,
    nodes.drop_node,
    nodes.remove_machine,
    pairs.put_key,
    pairs.drop_key,
    lock_sessions.open_lock_session,
    lock_sessions.close_lock_session,
    events.fire_event,
    transactions.transact,
    identities.act_for,
    identities.put_identity,
    identities.add_credential,
    identities.obtain_token,
    identities.revoke_identity,
    token_expiry.expire_credentials,
    trust_rules.put_trust_rule,
    trust_rules.drop_trust_rule,
    trust_rules.purge_revoked,
    workloads.log_in,
    workloads.end_login,
    identities.log_out,
    identities.set_access,
    trust.secure,
    trust.reopen,
    trust.rotate_secret,
    trust.finish_rotation,
    trust.put_invite,
    trust.admit_node,
    trust.dismiss_node,
    restores.mark_restored,
    _raise_version,
    _begin_group,
)


def _command_type(handler: _Handler) -> type:
    """Return the type of a handler's second parameter."""
    _, command_type, *_ = get_type_hints(handler).values()
    return cast("type", command_type)


COMMANDS: Final[dict[type, _Handler]] = {_command_type(handler): handler for handler in _HANDLERS}
